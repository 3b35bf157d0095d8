#!/bin/sh
# There are 25 primes below 100.
test "$(./list_primes | wc -l)" -eq 25
