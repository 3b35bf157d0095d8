"""The cluster stores no value of a variable with a secret's name."""

from lab.call_pages import ended_calls
from lab.node import Node
from lab.runners import OWN_FAILURE, Checkout

VALUE = "plum-orchard-in-the-rain"


async def test_a_variable_with_a_masked_name_is_a_secret(node: Node, checkout: Checkout) -> None:
    checkout.environment["NPM_TOKEN"] = VALUE
    script = 'echo "$NPM_TOKEN $apiKey ${#NPM_TOKEN} ${#apiKey}"'
    call = await checkout.shell(script, "--env=NPM_TOKEN", f"--env=apiKey={VALUE}-2", "--save")
    assert call.stdout == "*** *** 24 26\n"
    assert "--env=NPM_TOKEN is sent as a secret" in call.stderr and "nothing was saved" in call.stderr
    assert "only letters" in (await checkout.run(f"--env=api-key={VALUE}", "true", code=OWN_FAILURE)).stderr
    await ended_calls(node, 1)
    assert not node.files_with(VALUE)


async def test_a_call_that_would_store_a_secret_is_refused(node: Node, checkout: Checkout) -> None:
    outside = checkout.environment
    for name, own, flags in [
        ("API_TOKEN", {"API_TOKEN": f"{VALUE}\n"}, []),
        ("LICENCE", {"LICENCE": VALUE}, ["--secret=LICENCE"]),
        ("API_TOKEN", {}, [f"--env=API_TOKEN={VALUE}"]),
    ]:
        checkout.environment = outside | own
        for place, words in [
            ("the command", ["echo", f"ann:{VALUE}"]),
            ("--warm", ["--save", f"--warm=echo {VALUE}", "true"]),
            ("--env=URL", [f"--env=URL=https://example.com/{VALUE}", "true"]),
        ]:
            refused = await checkout.run(*flags, *words, code=OWN_FAILURE)
            assert f"{place} contains the value of {name}" in refused.stderr and VALUE not in refused.output
    assert not node.files_with(VALUE)


async def test_harmless_values_stay_as_they_are(checkout: Checkout) -> None:
    short = {"TOKENIZERS_PARALLELISM": "false", "MAX_TOKENS": "4096", "SKIP_AUTH": "1", "CACHE_KEY": "v2", "NPM_TOKEN": ""}
    checkout.write({"keys/test.json": ""})
    checkout.environment |= short | {"POSTGRES_PASSWORD": "postgres", "TOKEN_FILE": "keys/test.json"}
    words = "false 4096 1 v2 postgres keys/test.json"
    call = await checkout.shell(f"echo {words}; printenv {' '.join(short)}", *(f"--env={name}" for name in short), "--save")
    assert call.stdout.splitlines() == [words, *short.values()]
    assert "secret" not in call.stderr
