#pragma once

// For numbers below 1000.
bool is_prime(int number);
