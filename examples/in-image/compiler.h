#pragma once

#include <string>

// The name and major version of the compiler that built this library.
std::string compiler();
