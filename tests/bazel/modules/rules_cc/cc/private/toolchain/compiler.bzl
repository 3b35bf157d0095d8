"""The choice of the compiler."""

def compiler_name(ctx):
    return ctx.var.get("compiler", "gcc")

def _compiler_flag(ctx):
    return [config_common.FeatureFlagInfo(value = compiler_name(ctx))]

compiler_flag = rule(_compiler_flag)
