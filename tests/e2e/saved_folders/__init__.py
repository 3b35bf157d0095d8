"""`cache save` and `cache restore` in the checkouts of CI jobs. The suite `tools` compares them with tar."""
