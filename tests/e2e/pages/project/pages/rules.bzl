"""An action whose outputs would run scripts if a browser opened them."""

def _report(ctx):
    folder = ctx.actions.declare_directory("report")
    ctx.actions.run_shell(
        outputs = [folder],
        arguments = [folder.path, "<script>alert(1)</script>"],
        command = """
mkdir -p "$1/images" && cd "$1"
echo "$2" | tee page.html page.txt '<img src=x onerror=alert(1)>'
echo "<svg xmlns='http://www.w3.org/2000/svg'>$2</svg>" > images/chart.svg
seq 50000 > long.txt
""",
        mnemonic = "Report",
        env = {"NOTE": "\"><script>alert(1)</script>", "API_TOKEN": "planted-token"},
    )
    return [DefaultInfo(files = depset([folder]))]

report = rule(_report)
