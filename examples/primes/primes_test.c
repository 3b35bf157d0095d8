#undef NDEBUG
#include <assert.h>

#include "primes.h"

int main(void) {
  assert(is_prime(2));
  assert(is_prime(999983));
  assert(!is_prime(1));
  assert(!is_prime(997 * 997));
}
