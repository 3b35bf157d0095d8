// Counts a program's allocations and the bytes of its large copies, as two 64-bit numbers in the file that COUNTS names:
//
//   cc -O2 -fno-builtin -shared -fPIC -o count.so count.c && COUNTS=FILE LD_PRELOAD=$PWD/count.so PROGRAM
//
// The program must be linked dynamically with glibc. Its children are not counted.
#define _GNU_SOURCE
#include <dlfcn.h>
#include <fcntl.h>
#include <stdatomic.h>
#include <stdio.h>
#include <stdlib.h>
#include <sys/mman.h>
#include <unistd.h>

// Smaller copies are mostly the compiler moving values.
#define MIN_COPY_BYTES 8192

struct counts {
  atomic_ullong allocations, copied_bytes;
};

// Calls before `start` are counted here, where nobody looks.
static struct counts early, *counts = &early;
static void *(*libc_memmove)(void *, const void *, size_t);

void *__libc_malloc(size_t size);
void *__libc_calloc(size_t count, size_t size);
void *__libc_realloc(void *old, size_t size);

void *malloc(size_t size) {
  counts->allocations++;
  return __libc_malloc(size);
}

void *calloc(size_t count, size_t size) {
  counts->allocations++;
  return __libc_calloc(count, size);
}

void *realloc(void *old, size_t size) {
  counts->allocations++;
  return __libc_realloc(old, size);
}

void *memmove(void *to, const void *from, size_t size) {
  if (!libc_memmove) libc_memmove = dlsym(RTLD_NEXT, "memmove");
  if (size >= MIN_COPY_BYTES) counts->copied_bytes += size;
  return libc_memmove(to, from, size);
}

void *memcpy(void *to, const void *from, size_t size) { return memmove(to, from, size); }

__attribute__((constructor)) static void start(void) {
  unsetenv("LD_PRELOAD");
  const char *path = getenv("COUNTS");
  int file = path ? open(path, O_RDWR | O_CREAT | O_TRUNC | O_CLOEXEC, 0600) : -1;
  if (file < 0 || ftruncate(file, sizeof *counts) != 0 ||
      (counts = mmap(NULL, sizeof *counts, PROT_READ | PROT_WRITE, MAP_SHARED, file, 0)) == MAP_FAILED) {
    counts = &early;
    perror("count: cannot map the file that COUNTS names");
    _exit(1);
  }
  close(file);
}
