#include "compiler.h"

std::string compiler() {
#ifdef __clang__
  return "Clang " + std::to_string(__clang_major__);
#else
  return "GCC " + std::to_string(__GNUC__);
#endif
}
