#include <math.h>
#include <stdio.h>

int main(int count, char **arguments) {
  // Only C allows this name.
  double new = cbrt(8 * count);
  printf("%g %s\n", new, __DATE__);
}
