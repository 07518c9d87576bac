// A preloaded library that records which functions a running `rialtod` calls. It works only on x86-64.
//
// After the startup, it sets a breakpoint at each offset in the file TRACE_FUNCTIONS. The first call of a function
// removes its breakpoint, and appends its offset to the file TRACE_CALLS. Both files have 16 hexadecimal digits per line.

#define _GNU_SOURCE
#include <errno.h>
#include <fcntl.h>
#include <link.h>
#include <pthread.h>
#include <signal.h>
#include <stdint.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/mman.h>
#include <sys/syscall.h>
#include <unistd.h>

enum { STARTUP_SECONDS = 7, BREAKPOINT = 0xcc, PAGE = 4096, PROGRAM_BYTES_MAX = 256 << 20 };

static uint8_t *program;
// The byte that each breakpoint has replaced, by offset.
static uint8_t replaced[PROGRAM_BYTES_MAX];
static int calls;

static void on_breakpoint(int number, siginfo_t *info, void *context) {
  (void)number, (void)info;
  int saved_errno = errno;
  size_t offset = (uint8_t *)--((ucontext_t *)context)->uc_mcontext.gregs[REG_RIP] - program;
  program[offset] = replaced[offset];
  char line[17] = {[16] = '\n'};
  for (int digit = 15; digit >= 0; digit--, offset >>= 4) line[digit] = "0123456789abcdef"[offset & 15];
  if (write(calls, line, sizeof line) != sizeof line) abort();
  errno = saved_errno;
}

static void *set_breakpoints(void *functions) {
  sleep(STARTUP_SECONDS);
  for (size_t offset; fscanf(functions, "%zx", &offset) == 1;) {
    if (offset >= PROGRAM_BYTES_MAX) abort();
    if (mprotect(program + offset / PAGE * PAGE, PAGE, PROT_READ | PROT_WRITE | PROT_EXEC)) abort();
    replaced[offset] = program[offset];
    if (replaced[offset] != BREAKPOINT) program[offset] = BREAKPOINT;
  }
  return NULL;
}

// The first object is the program.
static int find_program(struct dl_phdr_info *object, size_t size, void *data) {
  (void)size, (void)data;
  program = (uint8_t *)object->dlpi_addr;
  return 1;
}

// The peer would otherwise drop the pages that hold the breakpoints.
int madvise(void *start, size_t length, int advice) {
  if (program && (uint8_t *)start >= program && (uint8_t *)start < program + PROGRAM_BYTES_MAX) return 0;
  return syscall(SYS_madvise, start, length, advice);
}

__attribute__((constructor)) static void start(void) {
  if (strcmp(program_invocation_short_name, "rialtod") != 0) return;
  dl_iterate_phdr(find_program, NULL);
  FILE *functions = fopen(getenv("TRACE_FUNCTIONS"), "re");
  calls = open(getenv("TRACE_CALLS"), O_WRONLY | O_APPEND | O_CREAT | O_CLOEXEC, 0600);
  struct sigaction action = {.sa_sigaction = on_breakpoint, .sa_flags = SA_SIGINFO | SA_NODEFER | SA_RESTART};
  pthread_t thread;
  if (!functions || calls < 0 || sigaction(SIGTRAP, &action, NULL)) abort();
  if (pthread_create(&thread, NULL, set_breakpoints, functions)) abort();
}
