/* A 32-bit program without a C library. Exits with 0, or with the line of the first call that the filter got wrong. */
#include <asm/errno.h>
#include <asm/ioctls.h>
#include <asm/unistd_32.h>
#include <linux/sched.h>

static int call(int number, int first, int second, int third) {
  int result;
  __asm__ volatile("int $0x80" : "=a"(result) : "a"(number), "b"(first), "c"(second), "d"(third), "S"(0), "D"(0) : "memory");
  return result;
}

#define EXPECT(result, ...) if (call(__VA_ARGS__) != (result)) call(__NR_exit, __LINE__, 0, 0)

/* The refused calls have invalid arguments: without the filter they do nothing, and fail with another error. */
void _start(void) {
  EXPECT(3, __NR_write, 1, (int)"32\n", 3);
  EXPECT(-EPERM, __NR_mount, 1, 1, 1);
  EXPECT(-EPERM, __NR_umount, 1, 0, 0);
  EXPECT(-EPERM, __NR_setns, -1, 0, 0);
  EXPECT(-EPERM, __NR_keyctl, -1, 0, 0);
  EXPECT(-EPERM, __NR_clock_settime64, 0, 1, 0);
  EXPECT(-EPERM, __NR_unshare, CLONE_NEWUSER | 1, 0, 0);
  EXPECT(-EPERM, __NR_clone, CLONE_NEWUSER | CLONE_FS, 0, 0);
  EXPECT(-EPERM, __NR_ioctl, -1, TIOCSTI, 0);
  EXPECT(-EPERM, __NR_prlimit64, 1, 0, 1);
  EXPECT(-ENOSYS, __NR_clone3, 0, 0, 0);
  EXPECT(0, __NR_unshare, CLONE_FILES, 0, 0);
  EXPECT(-EBADF, __NR_ioctl, -1, TCGETS, 0);
  call(__NR_exit, 0, 0, 0);
}
