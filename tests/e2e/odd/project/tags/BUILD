# Tags that forbid remote execution or caching. The suite checks where each action ran and what was cached.
[genrule(
    name = name,
    outs = [name + ".txt"],
    cmd = "echo %s >$@" % name,
    tags = tags,
) for name, tags in [
    ("plain", []),
    ("no_cache", ["no-cache"]),
    ("no_remote_cache", ["no-remote-cache"]),
    ("no_remote_exec", ["no-remote-exec"]),
    ("no_remote", ["no-remote"]),
]]

genrule(
    name = "slow",
    outs = ["slow.txt"],
    cmd = "sleep 8; echo slow >$@",
)
