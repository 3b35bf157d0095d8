#include "primes.h"

int main() { return is_prime(997) && !is_prime(999) ? 0 : 1; }
