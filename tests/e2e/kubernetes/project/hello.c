#include <stdio.h>

int main(void) { return printf("compiled by tcc %d\n", __TINYC__ > 0) < 0; }
