"""What pytest does not do by itself for these tests. conftest.py has the hooks.

| module | job |
|---|---|
| `scripts` | collects a shell script as a test |
| `needs` | builds the programs, installs the tools, and says what the machine lacks |
| `isolation` | runs tests in a process with a network, mounts and process ids of its own |
| `turns` | keeps tests that need the processors apart |
"""
