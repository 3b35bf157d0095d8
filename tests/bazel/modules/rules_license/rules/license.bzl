"""The module `platforms` declares its licence with this."""

def license(name, **_attributes):
    native.filegroup(name = name)
