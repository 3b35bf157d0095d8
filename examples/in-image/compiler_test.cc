#include "compiler.h"

#include <cstdio>

int main() {
  std::printf("Built by %s\n", compiler().c_str());
  return compiler().empty();
}
