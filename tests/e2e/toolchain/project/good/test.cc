#include <string>

#include "good/sign.h"

int main() { return sign(std::stoi("3")) - 1; }
