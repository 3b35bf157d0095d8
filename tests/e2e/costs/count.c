// Counts a program's allocations, as a 64-bit number in the file that COUNTS names:
//
//   cc -O2 -fno-builtin -shared -fPIC -o count.so count.c && COUNTS=FILE LD_PRELOAD=$PWD/count.so PROGRAM
//
// The program must be linked dynamically with glibc. Its children are not counted.
#define _GNU_SOURCE
#include <fcntl.h>
#include <stdatomic.h>
#include <stdio.h>
#include <stdlib.h>
#include <sys/mman.h>
#include <unistd.h>

// Calls before `start` are counted here, where nobody looks.
static atomic_ullong early, *allocations = &early;

void *__libc_malloc(size_t size);
void *__libc_calloc(size_t count, size_t size);
void *__libc_realloc(void *old, size_t size);

void *malloc(size_t size) {
  ++*allocations;
  return __libc_malloc(size);
}

void *calloc(size_t count, size_t size) {
  ++*allocations;
  return __libc_calloc(count, size);
}

void *realloc(void *old, size_t size) {
  ++*allocations;
  return __libc_realloc(old, size);
}

__attribute__((constructor)) static void start(void) {
  unsetenv("LD_PRELOAD");
  const char *path = getenv("COUNTS");
  int file = path ? open(path, O_RDWR | O_CREAT | O_TRUNC | O_CLOEXEC, 0600) : -1;
  if (file < 0 || ftruncate(file, sizeof *allocations) != 0 ||
      (allocations = mmap(NULL, sizeof *allocations, PROT_READ | PROT_WRITE, MAP_SHARED, file, 0)) == MAP_FAILED) {
    allocations = &early;
    perror("count: cannot map the file that COUNTS names");
    _exit(1);
  }
  close(file);
}
