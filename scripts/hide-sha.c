// Hides the processor's SHA extensions from a program, to measure it as on a processor that lacks them:
//
//   cc -O2 -shared -fPIC -o hide-sha.so hide-sha.c && LD_PRELOAD=$PWD/hide-sha.so PROGRAM
//
// It makes the CPUID instruction fault (arch_prctl(2); `cpuid_fault` in /proc/cpuinfo), and answers in its place.
// The program must be linked dynamically. Its children are not affected.
#define _GNU_SOURCE
#include <asm/prctl.h>
#include <cpuid.h>
#include <signal.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/syscall.h>
#include <ucontext.h>
#include <unistd.h>

static const unsigned char cpuid_instruction[] = {0x0f, 0xa2};

static long allow_cpuid(int allowed) { return syscall(SYS_arch_prctl, ARCH_SET_CPUID, allowed); }

static void answer(int number, siginfo_t *fault, void *context) {
  greg_t *registers = ((ucontext_t *)context)->uc_mcontext.gregs;
  if (fault->si_code != SI_KERNEL || memcmp((void *)registers[REG_RIP], cpuid_instruction, sizeof cpuid_instruction) != 0) {
    // A real fault, which happens again and ends the program.
    signal(number, SIG_DFL);
    return;
  }
  unsigned leaf = registers[REG_RAX], subleaf = registers[REG_RCX], a, b, c, d;
  allow_cpuid(1);
  __cpuid_count(leaf, subleaf, a, b, c, d);
  allow_cpuid(0);
  if (leaf == 7 && subleaf == 0) b &= ~bit_SHA;
  registers[REG_RAX] = a;
  registers[REG_RBX] = b;
  registers[REG_RCX] = c;
  registers[REG_RDX] = d;
  registers[REG_RIP] += sizeof cpuid_instruction;
}

__attribute__((constructor)) static void start(void) {
  unsetenv("LD_PRELOAD");
  struct sigaction action = {.sa_sigaction = answer, .sa_flags = SA_SIGINFO};
  if (sigaction(SIGSEGV, &action, NULL) != 0 || allow_cpuid(0) != 0) {
    perror("hide-sha: cannot intercept CPUID");
    _exit(1);
  }
}
