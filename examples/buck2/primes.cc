#include "primes.h"

static const int primes[] = {
#include "table.inc"
};

bool is_prime(int number) {
  for (int prime : primes) {
    if (prime == number) return true;
  }
  return false;
}
