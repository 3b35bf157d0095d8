#include <cstdio>

extern "C" const char *url();

int main(int count, char **) {
  std::printf("%s\n%s\n", url(), __FILE__);
  return count - 1;
}
