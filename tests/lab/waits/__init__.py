"""What a developer waits for on the cluster that `init` makes, beside an earlier release and beside one node without a bucket."""
