/*
 * Stands between a program and its disk. It counts, holds and delays syncs, lets reads, writes and
 * syncs fail, and notes which bytes and names are durable, for power_cut.rs.
 * The control file is mapped into the program and read and written by the test.
 *
 * Layout of the control file, all numbers in the machine's byte order:
 *   0  u32  1 while calls are to be held, 2 while they are to fail
 *   4  u32  calls that are held now
 *   8  u64  fdatasync calls made
 *  16  u64  fsync calls made
 *  24  u64  sync_file_range calls made
 *  32  u32  milliseconds by which each sync is delayed
 *  36  u32  the kinds of calls that a fault waits for, see enum call
 *  40  i64  how many of them pass before it strikes; negative once it has
 *  48  u32  what it does, see enum fault
 *  52  u32  bytes per second at which a sync writes its file; 0 for no limit
 *  56       the directory whose files it strikes, ended by a zero
 */
#define _GNU_SOURCE
#undef _FORTIFY_SOURCE
#include <dirent.h>
#include <errno.h>
#include <fcntl.h>
#include <limits.h>
#include <pthread.h>
#include <signal.h>
#include <stdatomic.h>
#include <stdint.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/mman.h>
#include <sys/stat.h>
#include <sys/syscall.h>
#include <sys/xattr.h>
#include <time.h>
#include <unistd.h>

enum call { READ = 1, WRITE = 2, SYNC = 4 };
enum fault { FAIL_ONCE, FAIL_FROM_THEN_ON, KILL, NO_SPACE, HANG };

struct control {
    _Atomic uint32_t hold;
    _Atomic uint32_t held;
    _Atomic uint64_t fdatasyncs;
    _Atomic uint64_t fsyncs;
    _Atomic uint64_t ranges;
    _Atomic uint32_t delay_ms;
    _Atomic uint32_t calls;
    _Atomic int64_t passing;
    _Atomic uint32_t fault;
    _Atomic uint32_t bytes_per_second;
    char directory[PATH_MAX];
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
    if (fstat(file, &before) != 0) return -1;
    if (control != NULL && control->delay_ms > 0) usleep(control->delay_ms * 1000);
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

ssize_t read(int file, void *to, size_t bytes) {
    return is_struck(READ, file) ? failed() : syscall(SYS_read, file, to, bytes);
}

ssize_t pread64(int file, void *to, size_t bytes, off64_t offset) {
    return is_struck(READ, file) ? failed() : syscall(SYS_pread64, file, to, bytes, offset);
}

ssize_t pread(int file, void *to, size_t bytes, off_t offset) {
    return pread64(file, to, bytes, offset);
}

/* RocksDB reads its logs with this, and libc does not call the read above. */
size_t(fread_unlocked)(void *to, size_t size, size_t count, FILE *stream) {
    if (!is_struck(READ, fileno(stream))) return fread(to, size, count, stream);
    errno = EIO;
    return 0;
}

/* Of a write that fails, one half arrives, unless there is no space for it. */
static size_t torn(size_t bytes) {
    return control->fault == NO_SPACE ? 0 : bytes / 2;
}

ssize_t write(int file, const void *from, size_t bytes) {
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
