"""Conditions that are made of others."""

def _config_setting_group(name, match_any, visibility = None):
    # If no other condition matches, the last one decides.
    choices = {condition: condition for condition in match_any[:-1]} | {"//conditions:default": match_any[-1]}
    native.alias(name = name, actual = select(choices), visibility = visibility)

selects = struct(config_setting_group = _config_setting_group)
