"""The reference cluster: that of docs/how-to/production.md, on which the how-to pages and the drills run.

It takes port 443, so a suite needs a network of its own. `deployment` has the nodes, and `servers` all around them.
"""
