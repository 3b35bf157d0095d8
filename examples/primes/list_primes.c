#include <stdio.h>

#include "primes.h"

int main(void) {
  for (int number = 0; number < 100; number++) {
    if (is_prime(number)) printf("%d\n", number);
  }
}
