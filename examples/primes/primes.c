#include "primes.h"

static const int table[] = {
#include "table.inc"
};

bool is_prime(int number) {
  for (unsigned i = 0; i < sizeof table / sizeof table[0]; i++) {
    if (number % table[i] == 0) return number == table[i];
  }
  return number > 1;
}
