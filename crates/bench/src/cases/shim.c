// An LD_PRELOAD library that delays pread, and counts the reads and opens of the thread named "core".
// It can also delay syncs and writes, and redirect loopback connections to other ports.
//
// All nodes map the control file that RINGKV_READS_CONTROL names. shim.rs reads and writes the same layout.
#undef _FORTIFY_SOURCE
#define _GNU_SOURCE
#include <fcntl.h>
#include <netinet/in.h>
#include <stdarg.h>
#include <stdatomic.h>
#include <stdint.h>
#include <stdlib.h>
#include <string.h>
#include <sys/mman.h>
#include <sys/prctl.h>
#include <sys/socket.h>
#include <sys/stat.h>
#include <sys/syscall.h>
#include <unistd.h>

#define REDIRECTS 3

struct control {
  _Atomic uint64_t delay_micros, reads, core_reads, core_read_opens, core_write_opens;
  _Atomic uint64_t sync_delay_micros, write_delay_micros, from_ports[REDIRECTS], to_ports[REDIRECTS];
};

// Calls made before the constructor has run are counted in a private copy.
static struct control unmapped, *control = &unmapped;

__attribute__((constructor)) static void map_control(void) {
  const char *path = getenv("RINGKV_READS_CONTROL");
  int file = path ? syscall(SYS_openat, AT_FDCWD, path, O_RDWR) : -1;
  if (file < 0) return;
  void *mapped = mmap(NULL, sizeof *control, PROT_READ | PROT_WRITE, MAP_SHARED, file, 0);
  if (mapped != MAP_FAILED) control = mapped;
  close(file);
}

// Not cached: a new thread has its parent's name until it sets its own.
static int is_core(void) {
  char name[16] = "";
  prctl(PR_GET_NAME, name);
  return strcmp(name, "core") == 0;
}

// Sleeps in steps, because the delay may be lowered meanwhile.
static void delay(_Atomic uint64_t *micros) {
  const uint64_t step = 100000;
  for (uint64_t slept = 0, total; slept < (total = *micros); slept += step)
    usleep(total - slept < step ? total - slept : step);
}

ssize_t write(int file, const void *buffer, size_t bytes) {
  struct stat status;
  if (control->write_delay_micros && fstat(file, &status) == 0 && S_ISREG(status.st_mode))
    delay(&control->write_delay_micros);
  return syscall(SYS_write, file, buffer, bytes);
}

ssize_t pread64(int file, void *buffer, size_t bytes, off64_t offset) {
  control->reads++;
  if (is_core()) control->core_reads++;
  delay(&control->delay_micros);
  return syscall(SYS_pread64, file, buffer, bytes, offset);
}

ssize_t pread(int file, void *buffer, size_t bytes, off_t offset) {
  return pread64(file, buffer, bytes, offset);
}

static int delayed_sync(long call, int file) {
  delay(&control->sync_delay_micros);
  return syscall(call, file);
}

int fsync(int file) { return delayed_sync(SYS_fsync, file); }
int fdatasync(int file) { return delayed_sync(SYS_fdatasync, file); }

int connect(int file, const struct sockaddr *address, socklen_t length) {
  struct sockaddr_in target;
  if (length == sizeof target && address->sa_family == AF_INET) {
    memcpy(&target, address, sizeof target);
    int is_loopback = target.sin_addr.s_addr == htonl(INADDR_LOOPBACK);
    for (int index = 0; is_loopback && index < REDIRECTS; index++) {
      if (ntohs(target.sin_port) != control->from_ports[index]) continue;
      target.sin_port = htons(control->to_ports[index]);
      return syscall(SYS_connect, file, &target, length);
    }
  }
  return syscall(SYS_connect, file, address, length);
}

static int counted_open(int directory, const char *path, int flags, mode_t mode) {
  int is_on_disk = strncmp(path, "/proc/", 6) != 0 && strncmp(path, "/sys/", 5) != 0;
  if (is_on_disk && is_core()) {
    if ((flags & O_ACCMODE) == O_RDONLY) control->core_read_opens++;
    else control->core_write_opens++;
  }
  return syscall(SYS_openat, directory, path, flags, mode);
}

// The mode is passed only if the call can create a file.
#define OPEN_IN(directory)                                                  \
  va_list rest;                                                             \
  va_start(rest, flags);                                                    \
  int creates = (flags & O_CREAT) || (flags & O_TMPFILE) == O_TMPFILE;      \
  mode_t mode = creates ? va_arg(rest, mode_t) : 0;                         \
  va_end(rest);                                                             \
  return counted_open(directory, path, flags, mode);

int open(const char *path, int flags, ...) { OPEN_IN(AT_FDCWD) }
int open64(const char *path, int flags, ...) { OPEN_IN(AT_FDCWD) }
int openat(int directory, const char *path, int flags, ...) { OPEN_IN(directory) }
int openat64(int directory, const char *path, int flags, ...) { OPEN_IN(directory) }

// Code compiled with _FORTIFY_SOURCE calls these when it passes no mode.
int __open_2(const char *path, int flags) { return counted_open(AT_FDCWD, path, flags, 0); }
int __open64_2(const char *path, int flags) { return counted_open(AT_FDCWD, path, flags, 0); }
