// A preloaded library that records which functions a running `rialtod` calls. It works only on x86-64.
//
// After the startup, it sets a breakpoint at each offset in the sorted file TRACE_FUNCTIONS, which has 16 hexadecimal
// digits per line. The first call of a function removes its breakpoint, and copies its line to the same position in the
// file TRACE_CALLS. Shims and their containers use TRACE_SHIM_CALLS instead. All three files must have the same size.

#define _GNU_SOURCE
#include <dlfcn.h>
#include <errno.h>
#include <fcntl.h>
#include <link.h>
#include <pthread.h>
#include <signal.h>
#include <spawn.h>
#include <stdint.h>
#include <stdlib.h>
#include <string.h>
#include <sys/mman.h>
#include <sys/syscall.h>
#include <unistd.h>

enum { STARTUP_SECONDS = 7, BREAKPOINT = 0xcc, PAGE = 4096, LINE = 17, PROGRAM_BYTES_MAX = 256 << 20 };

static uint8_t *program;
// The byte that each breakpoint has replaced, by offset.
static uint8_t replaced[PROGRAM_BYTES_MAX];
// The files are mapped, because a shim closes its descriptors.
static char *functions, *calls;
static size_t file_bytes;

static int compare_lines(const void *one, const void *other) { return memcmp(one, other, LINE); }

static void on_breakpoint(int number, siginfo_t *info, void *context) {
  (void)number, (void)info;
  size_t offset = (uint8_t *)--((ucontext_t *)context)->uc_mcontext.gregs[REG_RIP] - program;
  program[offset] = replaced[offset];
  char line[LINE] = {[16] = '\n'};
  for (int digit = 15; digit >= 0; digit--, offset >>= 4) line[digit] = "0123456789abcdef"[offset & 15];
  char *found = bsearch(line, functions, file_bytes / LINE, LINE, compare_lines);
  if (found) memcpy(calls + (found - functions), line, LINE);
}

static void *set_breakpoints(void *delay) {
  sleep((uintptr_t)delay);
  for (char *line = functions; line < functions + file_bytes; line += LINE) {
    size_t offset = strtoul(line, NULL, 16);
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

// The peer would otherwise start its fork server without this library.
int posix_spawnp(pid_t *pid, const char *file, const posix_spawn_file_actions_t *actions,
                 const posix_spawnattr_t *attributes, char *const arguments[], char *const variables[]) {
  __typeof__(posix_spawnp) *spawn = dlsym(RTLD_NEXT, "posix_spawnp");
  return spawn(pid, file, actions, attributes, arguments, strcmp(arguments[0], "rialto-shim") ? variables : environ);
}

// A container would otherwise reset the handler of the breakpoints.
sighandler_t signal(int number, sighandler_t handler) {
  return program && number == SIGTRAP ? SIG_DFL : ssignal(number, handler);
}

static char *map(const char *variable) {
  int file = open(getenv(variable), O_RDWR);
  file_bytes = lseek(file, 0, SEEK_END);
  char *mapped = mmap(NULL, file_bytes, PROT_READ | PROT_WRITE, MAP_SHARED, file, 0);
  if (mapped == MAP_FAILED || close(file)) abort();
  return mapped;
}

__attribute__((constructor)) static void start(void) {
  int is_shim = strcmp(program_invocation_short_name, "rialto-shim") == 0;
  if (!is_shim && strcmp(program_invocation_short_name, "rialtod") != 0) return;
  dl_iterate_phdr(find_program, NULL);
  functions = map("TRACE_FUNCTIONS");
  calls = map(is_shim ? "TRACE_SHIM_CALLS" : "TRACE_CALLS");
  struct sigaction action = {.sa_sigaction = on_breakpoint, .sa_flags = SA_SIGINFO | SA_NODEFER | SA_RESTART};
  pthread_t thread;
  if (sigaction(SIGTRAP, &action, NULL)) abort();
  // A shim must have only one thread.
  if (is_shim) set_breakpoints(0);
  else if (pthread_create(&thread, NULL, set_breakpoints, (void *)STARTUP_SECONDS)) abort();
}
