// Preloaded into a node, shifts its clocks by the seconds in the file $CLOCK_SHIFT: first the wall clock's, then those of the timers.
#include <fcntl.h>
#include <stdint.h>
#include <stdlib.h>
#include <sys/mman.h>
#include <sys/syscall.h>
#include <time.h>
#include <unistd.h>

static const volatile int64_t *shift_s = MAP_FAILED;

__attribute__((constructor)) static void map_shift(void) {
  const char *path = getenv("CLOCK_SHIFT");
  int file = path ? open(path, O_RDONLY) : -1;
  if (file < 0) return;
  shift_s = mmap(NULL, 2 * sizeof *shift_s, PROT_READ, MAP_SHARED, file, 0);
  close(file);
}

int clock_gettime(clockid_t clock, struct timespec *time) {
  int result = syscall(SYS_clock_gettime, clock, time);
  if (result != 0 || shift_s == MAP_FAILED) return result;
  if (clock == CLOCK_REALTIME) time->tv_sec += shift_s[0];
  if (clock == CLOCK_MONOTONIC || clock == CLOCK_BOOTTIME) time->tv_sec += shift_s[1];
  return 0;
}
