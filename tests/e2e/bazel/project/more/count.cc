#include <cstdio>

#include "part_3.h"

int main() { std::printf("%d\n", part_3()); }
