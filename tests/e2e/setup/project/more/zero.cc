#include <string>

extern "C" int zero() { return std::stoi("0"); }
