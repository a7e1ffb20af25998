/*
 * Stands between a program and its disk. It counts, holds and delays syncs, lets reads, writes and
 * syncs fail, and notes which bytes and names are durable, for power_cut.rs.
 * For benchmarks, it also delays reads and writes, counts reads and opens, and redirects
 * connections.
 * The control file is mapped into the program, and read and written by shim.rs.
 *
 * Layout of the control file, all numbers in the machine's byte order:
 *   0  u32  1 while calls are to be held, 2 while they are to fail
 *   4  u32  calls that are held now
 *   8  u64  fdatasync calls made
 *  16  u64  fsync calls made
 *  24  u64  sync_file_range calls made
 *  32  u32  1 to count reads and opens instead of noting what is durable
 *  36  u32  the kinds of calls that a fault waits for, see enum call
 *  40  i64  how many of them pass before it strikes; negative once it has
 *  48  u32  what it does, see enum fault
 *  52  u32  bytes per second at which a sync writes its file; 0 for no limit
 *  56  u64  microseconds by which each pread is delayed
 *  64  u64  the same for each write to a regular file
 *  72  u64  the same for each sync
 *  80  u64  pread calls made
 *  88  u64  pread calls made by the thread named "core"
 *  96  u64  files that this thread has opened read-only
 * 104  u64  files that this thread has opened for writing
 * 112  u64  three loopback ports whose connections are redirected
 * 136  u64  the three ports that they are redirected to
 * 160       the directory whose files the fault strikes, ended by a zero
 * 4256 u64  the device and the inode of a file with an unreadable range
 * 4272 u64  the start and the end of that range; the end is 0 if there is none
 * 4288 u64  the error of each read-only open of a file with the suffix below; 0 for none
 * 4296      that suffix, ended by a zero
 */
#define _GNU_SOURCE
#undef _FORTIFY_SOURCE
#include <dirent.h>
#include <errno.h>
#include <fcntl.h>
#include <limits.h>
#include <netinet/in.h>
#include <pthread.h>
#include <signal.h>
#include <stdarg.h>
#include <stdatomic.h>
#include <stdint.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/mman.h>
#include <sys/prctl.h>
#include <sys/socket.h>
#include <sys/stat.h>
#include <sys/syscall.h>
#include <sys/xattr.h>
#include <time.h>
#include <unistd.h>

#define REDIRECTS 3

enum call { READ = 1, WRITE = 2, SYNC = 4 };
enum fault { FAIL_ONCE, FAIL_FROM_THEN_ON, KILL, NO_SPACE, HANG };

struct control {
    _Atomic uint32_t hold;
    _Atomic uint32_t held;
    _Atomic uint64_t fdatasyncs;
    _Atomic uint64_t fsyncs;
    _Atomic uint64_t ranges;
    _Atomic uint32_t is_measuring;
    _Atomic uint32_t calls;
    _Atomic int64_t passing;
    _Atomic uint32_t fault;
    _Atomic uint32_t bytes_per_second;
    _Atomic uint64_t read_delay_micros, write_delay_micros, sync_delay_micros;
    _Atomic uint64_t reads, core_reads, core_read_opens, core_write_opens;
    _Atomic uint64_t from_ports[REDIRECTS], to_ports[REDIRECTS];
    char directory[PATH_MAX];
    _Atomic uint64_t unreadable_device, unreadable_inode, unreadable_start, unreadable_end;
    _Atomic uint64_t open_error;
    char open_suffix[64];
};

static struct control *control;
static const char *control_path;
/* Held while the names in a directory are noted, so that a file that is renamed has one of them. */
static pthread_mutex_t naming = PTHREAD_MUTEX_INITIALIZER;

__attribute__((constructor)) static void map_control(void) {
    const char *path = getenv("RINGKV_SYNC_CONTROL");
    if (path == NULL) return;
    int file = open(path, O_RDWR | O_CLOEXEC);
    void *mapped = MAP_FAILED;
    if (file >= 0) {
        mapped = mmap(NULL, sizeof *control, PROT_READ | PROT_WRITE, MAP_SHARED, file, 0);
        close(file);
    }
    if (mapped == MAP_FAILED) {
        /* A shim that does nothing would let every test pass. */
        static const char message[] = "the control file of the sync shim cannot be mapped\n";
        ssize_t ignored = write(STDERR_FILENO, message, sizeof message - 1);
        (void)ignored;
        _exit(97);
    }
    control_path = path;
    control = mapped;
}

static int is_measuring(void) {
    return control != NULL && control->is_measuring;
}

/* Not cached: a new thread has its parent's name until it sets its own. */
static int is_core(void) {
    char name[16] = "";
    prctl(PR_GET_NAME, name);
    return strcmp(name, "core") == 0;
}

/* Sleeps in steps, because the delay may be lowered meanwhile. */
static void delay(_Atomic uint64_t *micros) {
    const uint64_t step = 100000;
    for (uint64_t slept = 0, total; slept < (total = *micros); slept += step)
        usleep(total - slept < step ? total - slept : step);
}

/* Returns whether the call is to fail. */
static int wait_while_held(void) {
    if (atomic_load(&control->hold) == 0) return 0;
    const struct timespec pause = {0, 1000000};
    atomic_fetch_add(&control->held, 1);
    while (atomic_load(&control->hold) == 1) nanosleep(&pause, NULL);
    atomic_fetch_sub(&control->held, 1);
    return atomic_load(&control->hold) == 2;
}

static int failed(void) {
    errno = control->fault == NO_SPACE ? ENOSPC : EIO;
    return -1;
}

/* Returns whether the call is to fail. */
static int is_struck(enum call call, int file) {
    if (control == NULL || !(atomic_load(&control->calls) & call)) return 0;
    char link[32], path[PATH_MAX] = {0};
    snprintf(link, sizeof link, "/proc/self/fd/%d", file);
    if (readlink(link, path, sizeof path - 1) < 0) return 0;
    if (strncmp(path, control->directory, strlen(control->directory)) != 0) return 0;
    int64_t passing = atomic_fetch_sub(&control->passing, 1);
    if (passing > 0) return 0;
    if (control->fault == HANG) {
        while (atomic_load(&control->calls) & call) usleep(10000);
        return 0;
    }
    if (control->fault == KILL) kill(getpid(), SIGKILL);
    return passing == 0 || control->fault != FAIL_ONCE;
}

static int is_no_dot(const struct dirent *entry) {
    return strcmp(entry->d_name, ".") != 0 && strcmp(entry->d_name, "..") != 0;
}

/* Fills an image with links to the files of a directory, and with its directories, empty. */
static int fill_image(const char *path, int directory) {
    struct dirent **entries = NULL;
    int image = open(path, O_RDONLY | O_CLOEXEC);
    int count = scandirat(directory, ".", &entries, is_no_dot, NULL);
    int is_whole = image >= 0 && count >= 0;
    for (int at = 0; at < count; at++) {
        const char *name = entries[at]->d_name;
        int result = entries[at]->d_type == DT_DIR ? mkdirat(image, name, 0700)
                                                   : linkat(directory, name, image, name, 0);
        if (result != 0 && errno != ENOENT) is_whole = 0;
        free(entries[at]);
    }
    free(entries);
    close(image);
    return is_whole;
}

static void remove_image(const char *path) {
    DIR *image = opendir(path);
    if (image == NULL) return;
    for (struct dirent *entry; (entry = readdir(image)) != NULL;) {
        int flags = entry->d_type == DT_DIR ? AT_REMOVEDIR : 0;
        if (is_no_dot(entry)) unlinkat(dirfd(image), entry->d_name, flags);
    }
    closedir(image);
    rmdir(path);
}

/* Notes with a directory where an image of it is; an empty path if none can be made. */
static void note_names(int directory) {
    static const char name[] = "user.ringkv.names";
    char old[PATH_MAX] = {0}, new[PATH_MAX];
    snprintf(new, sizeof new, "%s.XXXXXX", control_path);
    pthread_mutex_lock(&naming);
    fgetxattr(directory, name, old, sizeof old - 1);
    int is_whole = mkdtemp(new) != NULL && fill_image(new, directory);
    if (fsetxattr(directory, name, new, is_whole ? strlen(new) : 0, 0) != 0) is_whole = 0;
    pthread_mutex_unlock(&naming);
    if (!is_whole) remove_image(new);
    remove_image(old);
}

int rename(const char *from, const char *to) {
    if (is_measuring()) return renameat(AT_FDCWD, from, AT_FDCWD, to);
    pthread_mutex_lock(&naming);
    int result = renameat(AT_FDCWD, from, AT_FDCWD, to);
    pthread_mutex_unlock(&naming);
    return result;
}

/* The attribute that holds a file's length at its last sync. */
static const char synced_name[] = "user.ringkv.synced";

/*
 * Syncs a file. With a limited bandwidth, only sleeps in proportion to the bytes appended since the
 * last sync, so that the speed of the real disk does not matter.
 */
static int sync_file(long call, int file, const struct stat *status) {
    uint64_t bytes_per_second = control == NULL ? 0 : control->bytes_per_second;
    if (bytes_per_second == 0 || !S_ISREG(status->st_mode)) return (int)syscall(call, file);

    uint64_t synced = 0;
    fgetxattr(file, synced_name, &synced, sizeof synced);

    uint64_t length = (uint64_t)status->st_size;
    if (length > synced) usleep((length - synced) * 1000000 / bytes_per_second);
    return 0;
}

static int sync_and_note(long call, int file) {
    static pthread_mutex_t noting = PTHREAD_MUTEX_INITIALIZER;
    struct stat before;
    if (is_struck(SYNC, file)) return failed();
    if (is_measuring()) {
        /* Notes cost system calls, and their hard links keep deleted files on the disk. */
        delay(&control->sync_delay_micros);
        return (int)syscall(call, file);
    }
    if (fstat(file, &before) != 0) return -1;
    if (control != NULL) delay(&control->sync_delay_micros);
    int result = sync_file(call, file, &before);
    if (result == 0 && control != NULL && S_ISDIR(before.st_mode)) note_names(file);
    if (result != 0 || !S_ISREG(before.st_mode)) return result;
    /* Of two syncs of one file, the later one may end first. */
    uint64_t noted = 0, length = (uint64_t)before.st_size;
    pthread_mutex_lock(&noting);
    fgetxattr(file, synced_name, &noted, sizeof noted);
    if (length > noted) fsetxattr(file, synced_name, &length, sizeof length, 0);
    pthread_mutex_unlock(&noting);
    return 0;
}

int fdatasync(int file) {
    if (control != NULL) {
        atomic_fetch_add(&control->fdatasyncs, 1);
        if (wait_while_held()) return failed();
    }
    return sync_and_note(SYS_fdatasync, file);
}

int fsync(int file) {
    if (control != NULL) {
        atomic_fetch_add(&control->fsyncs, 1);
        if (wait_while_held()) return failed();
    }
    return sync_and_note(SYS_fsync, file);
}

int sync_file_range(int file, off64_t offset, off64_t bytes, unsigned int flags) {
    if (control != NULL) {
        atomic_fetch_add(&control->ranges, 1);
        if (wait_while_held()) return failed();
    }
    return (int)syscall(SYS_sync_file_range, file, offset, bytes, flags);
}

static int has_unreadable_range(int file) {
    if (control == NULL || control->unreadable_end == 0) return 0;
    struct stat status;
    if (fstat(file, &status) != 0) return 0;
    return status.st_dev == control->unreadable_device && status.st_ino == control->unreadable_inode;
}

/*
 * Shortens a read so that it ends before the unreadable range, as the kernel does before a bad
 * sector. Returns 0 and sets errno if the read starts in the range. A direct read fails as a whole,
 * with the block layer's own error.
 */
static int limit_to_readable(int file, uint64_t offset, size_t *bytes) {
    uint64_t start = control->unreadable_start;
    if (offset >= control->unreadable_end || offset + *bytes <= start) return 1;
    int is_direct = fcntl(file, F_GETFL) & O_DIRECT;
    if (is_direct || offset >= start) {
        errno = is_direct ? ENODATA : EIO;
        return 0;
    }
    *bytes = start - offset;
    return 1;
}

ssize_t read(int file, void *to, size_t bytes) {
    if (has_unreadable_range(file)
        && !limit_to_readable(file, lseek(file, 0, SEEK_CUR), &bytes)) return -1;
    return is_struck(READ, file) ? failed() : syscall(SYS_read, file, to, bytes);
}

ssize_t pread64(int file, void *to, size_t bytes, off64_t offset) {
    if (is_measuring()) {
        control->reads++;
        if (is_core()) control->core_reads++;
    }
    if (control != NULL) delay(&control->read_delay_micros);
    if (has_unreadable_range(file) && !limit_to_readable(file, offset, &bytes)) return -1;
    return is_struck(READ, file) ? failed() : syscall(SYS_pread64, file, to, bytes, offset);
}

ssize_t pread(int file, void *to, size_t bytes, off_t offset) {
    return pread64(file, to, bytes, offset);
}

/* RocksDB reads its logs with this, and libc does not call the read above. */
size_t(fread_unlocked)(void *to, size_t size, size_t count, FILE *stream) {
    size_t bytes = size * count;
    if (has_unreadable_range(fileno(stream))
        && !limit_to_readable(fileno(stream), ftello(stream), &bytes)) return 0;
    if (is_struck(READ, fileno(stream))) bytes = 0;
    if (bytes == size * count) return fread(to, size, count, stream);

    size_t items = fread(to, size, bytes / size, stream);
    errno = EIO;
    return items;
}

/* Of a write that fails, one half arrives, unless there is no space for it. */
static size_t torn(size_t bytes) {
    return control->fault == NO_SPACE ? 0 : bytes / 2;
}

static void delay_write(int file) {
    if (control == NULL || control->write_delay_micros == 0) return;
    struct stat status;
    if (fstat(file, &status) == 0 && S_ISREG(status.st_mode)) delay(&control->write_delay_micros);
}

ssize_t write(int file, const void *from, size_t bytes) {
    delay_write(file);
    int fails = is_struck(WRITE, file);
    ssize_t written = syscall(SYS_write, file, from, fails ? torn(bytes) : bytes);
    return fails ? failed() : written;
}

ssize_t pwrite64(int file, const void *from, size_t bytes, off64_t offset) {
    int fails = is_struck(WRITE, file);
    ssize_t written = syscall(SYS_pwrite64, file, from, fails ? torn(bytes) : bytes, offset);
    return fails ? failed() : written;
}

ssize_t pwrite(int file, const void *from, size_t bytes, off_t offset) {
    return pwrite64(file, from, bytes, offset);
}

int connect(int file, const struct sockaddr *address, socklen_t length) {
    struct sockaddr_in target;
    if (control != NULL && length == sizeof target && address->sa_family == AF_INET) {
        memcpy(&target, address, sizeof target);
        int is_loopback = target.sin_addr.s_addr == htonl(INADDR_LOOPBACK);
        for (int index = 0; is_loopback && index < REDIRECTS; index++) {
            if (ntohs(target.sin_port) != control->from_ports[index]) continue;
            target.sin_port = htons(control->to_ports[index]);
            return (int)syscall(SYS_connect, file, &target, length);
        }
    }
    return (int)syscall(SYS_connect, file, address, length);
}

static int is_on_disk(const char *path) {
    /* A node reaches its data directory through a descriptor. */
    if (strncmp(path, "/proc/self/fd/", 14) == 0) return 1;
    return strncmp(path, "/proc/", 6) != 0 && strncmp(path, "/sys/", 5) != 0;
}

static int has_open_suffix(const char *path) {
    size_t length = strlen(path), suffix = strlen(control->open_suffix);
    return length >= suffix && strcmp(path + length - suffix, control->open_suffix) == 0;
}

static int counted_open(int directory, const char *path, int flags, mode_t mode) {
    int error = control == NULL ? 0 : (int)control->open_error;
    if (error != 0 && (flags & O_ACCMODE) == O_RDONLY && has_open_suffix(path)) {
        errno = error;
        return -1;
    }
    if (is_measuring() && is_on_disk(path) && is_core()) {
        if ((flags & O_ACCMODE) == O_RDONLY) control->core_read_opens++;
        else control->core_write_opens++;
    }
    return (int)syscall(SYS_openat, directory, path, flags, mode);
}

/* The mode is passed only if the call can create a file. */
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

/* Code compiled with _FORTIFY_SOURCE calls these when it passes no mode. */
int __open_2(const char *path, int flags) { return counted_open(AT_FDCWD, path, flags, 0); }
int __open64_2(const char *path, int flags) { return counted_open(AT_FDCWD, path, flags, 0); }
