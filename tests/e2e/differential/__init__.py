"""Checks that a cluster never changes what a build gives.

| module | job |
|---|---|
| `edits` | the seeded series of edits, which knows no language |
| `subject` | what a tool implements to join, and the folder in which it builds |
| `subjects` | the tools |
| `comparison` | builds the series with one tool on both sides, and prints the verdicts |
| `__main__` | the cluster, with every shortcut on |
"""
