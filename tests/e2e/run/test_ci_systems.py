"""`run` tells the jobs of a CI system apart by its variables, or asks for BBB_JOB."""

from pathlib import Path
from uuid import uuid4

from lab.call_pages import command
from lab.runners import OWN_FAILURE, Checkout

GITHUB = "CI=true GITHUB_RUN_ID=7 GITHUB_RUN_ATTEMPT=1 GITHUB_JOB=test RUNNER_NAME=own-1"
AZURE = "TF_BUILD=True SYSTEM_JOBID=12f1170f-54f2-53f3-20dd-22fc7dff55f9"
JENKINS = "BUILD_TAG=jenkins-app-7"
TEAMCITY = "TEAMCITY_VERSION=2026.2 BUILD_NUMBER=1"
# Each job puts a UUID of its own in the place of the braces.
SYSTEMS = {
    "github": f"{GITHUB} ACTIONS_ORCHESTRATION_ID=plan.test.{{}}",
    "github-server": f"{GITHUB} RUNNER_TRACKING_ID=github_{{}}",
    "azure-run": f"{AZURE} SYSTEM_JOBATTEMPT=1 BUILD_BUILDID={{}}",
    "azure-retry": f"{AZURE} SYSTEM_JOBATTEMPT={{}} BUILD_BUILDID=1",
    "circleci": "CI=true CIRCLE_WORKFLOW_JOB_ID={} CIRCLE_NODE_INDEX=0",
    "circleci-parallel": "CI=true CIRCLE_WORKFLOW_JOB_ID=1 CIRCLE_NODE_INDEX={}",
    "jenkins-pipeline": f"{JENKINS} JENKINS_NODE_COOKIE={{}}",
    "jenkins-freestyle": "BUILD_TAG=jenkins-app-{}",
    "teamcity": f"{TEAMCITY} BUILD_URL=https://ci.example.com/build/{{}}",
}
UNCLEAR = ["CI=true", GITHUB, f"{GITHUB} RUNNER_TRACKING_ID=0", f"{JENKINS} JENKINS_NODE_COOKIE=dontKillMe", TEAMCITY, "TF_BUILD=True"]


def variables(words: str) -> dict[str, str]:
    return dict(word.split("=") for word in words.split())


async def test_steps_share_their_files_and_jobs_do_not(checkout: Checkout) -> None:
    outside = checkout.environment
    for name, words in SYSTEMS.items():
        for _ in range(2):
            checkout.environment = outside | variables(words.format(uuid4()))
            first = await checkout.shell("ls; cat file; touch left; echo edited >file")
            second = await checkout.shell("ls; cat file")
            assert (first.stdout, second.stdout) == ("file\n1\n", "file\nleft\nedited\n"), name


async def test_a_ci_whose_jobs_look_alike_must_name_them(checkout: Checkout) -> None:
    outside = checkout.environment
    for words in UNCLEAR:
        checkout.environment = outside | variables(words)
        refused = await checkout.run("echo", "ran", code=OWN_FAILURE)
        assert "set BBB_JOB" in refused.stderr and not refused.stdout, words
        checkout.environment["BBB_JOB"] = "1"
        await checkout.run("true")
    checkout.environment = outside | variables("CI=false BUILD_URL=https://example.com BUILD_TAG=v1")
    await checkout.run("true")


async def test_a_call_beside_a_running_step_must_be_a_job_of_its_own(checkout: Checkout) -> None:
    checkout.environment["BBB_JOB"] = "1"
    with checkout.started("sh", "-c", "echo begun; sleep 4321") as call:
        await call.line()
        for flags in ([], ["--fresh"]):
            assert "another BBB_JOB" in (await checkout.run(*flags, "true", code=OWN_FAILURE)).stderr
        checkout.environment["BBB_JOB"] = "2"
        await checkout.run("true")


async def test_a_login_outlasts_the_variables_that_only_tell_jobs_apart(checkout: Checkout, work: Path) -> None:
    (work / "token").write_text("of-the-login")
    outside = checkout.environment
    for at_login, later in [(SYSTEMS["github-server"], GITHUB), (SYSTEMS["jenkins-pipeline"], SYSTEMS["jenkins-pipeline"])]:
        checkout.environment = outside | variables(at_login.format(uuid4())) | {"XDG_CONFIG_HOME": str(work / str(uuid4()))}
        await command(checkout, "login", f"--token_file={work}/token")
        checkout.environment = outside | variables(later.format(uuid4())) | {"XDG_CONFIG_HOME": checkout.environment["XDG_CONFIG_HOME"]}
        answer = await checkout.here(f"""echo '{{"uri": "https://127.0.0.1/"}}' | {checkout.binary} get""")
        assert "Bearer of-the-login" in answer.stdout
