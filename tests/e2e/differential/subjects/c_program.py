"""The program in C, which is valid C++ too."""

from ..edits import Edit


def c_sources(edit: Edit, extension: str = "c") -> dict[str, str]:
    """The values are in headers, which a cache must find by itself."""
    parts = edit.expressions()
    declarations = "".join(f"int {name}(void);\n" for name in parts)
    prints = "".join(f'printf("{name}=%d ", {name}()); ' for name in parts)
    return {
        f"main.{extension}": f"#include <stdio.h>\n{declarations}int main(void) {{ {prints}}}\n",
        **{f"{name}.h": f"#define VALUE {value}\n" for name, value in parts.items()},
        **{f"{name}.{extension}": f'#include "{name}.h"\nint {name}(void) {{ return VALUE; }}\n' for name in parts},
    }
