#pragma once

#include <stdbool.h>

// Whether a number below one million is prime.
bool is_prime(int number);
