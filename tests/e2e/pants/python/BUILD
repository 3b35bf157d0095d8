local_environment(name="here")

python_source(name="words", source="words.py")

python_source(name="app", source="app.py", dependencies=[":words"])

[
    pex_binary(name=f"made_{it}", entry_point="app", dependencies=[":app"], environment=it, output_path="app.pex")
    for it in ["here", "cluster"]
]
