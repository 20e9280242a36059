/* The write sandbox of a process that repeats a script's code, and of its children; see launch/seal.
 *
 * It stands between a process and libc's functions for files. While the sandbox is on, nothing that exists is changed,
 * removed or renamed: what would be written goes to a stand-in, from which the process also reads it back.
 *
 * While it is off, the calls of a worker pass unchanged, and file_history.c takes note of them.
 *
 * `bind_calls` binds a running process to this library. The programs that a sealed process starts get it by
 * LD_PRELOAD. They share one folder, $ELASWAVE_SEAL, and are free once that is gone:
 *
 *   stand-ins/<path>   what was written to <path>
 *   writable           beginnings of paths that are not sandboxed, each followed by a zero byte
 *   private/<hash>     a temporary file or folder of these processes; no other one knows its name
 *   created/<hash>     what they have created because it was missing; without this folder they may create nothing
 *   removed/<hash>     what they believe to have removed
 *   began              a link to a file that appears when the other workers have created what they will
 *   grown              a stand-in was made since the worker last removed this mark
 */
#include "seal.h"

#include <dlfcn.h>
#include <ftw.h>
#include <link.h>
#include <stdarg.h>
#include <sys/auxv.h>
#include <sys/mman.h>
#include <sys/sendfile.h>

#define COPIED_BYTES_MAX (256 << 20) /* a larger file that is opened for update, such as a mapped data set, is real */
#define POLLS_PER_SECOND 20
#define IS_DATABASE S_ISVTX /* in the mode of a stand-in */

static char folder[PATH_MAX];
static pid_t worker; /* it stays in the sandbox even if something removes the folder */
__thread bool is_exempt;

int elaswave_seal_version(void) { return 1; }

/* For the calling thread, while it looks after the folder. */
void elaswave_seal_exempt(int exempts) { is_exempt = exempts; }

__attribute__((constructor)) static void inherit_folder(void) {
    const char *inherited = getenv("ELASWAVE_SEAL");
    snprintf(folder, sizeof folder, "%s", inherited ? inherited : "");
}

/* -- the real file system, by system calls: libc's functions may be the ones below ------------------------------- */

bool find(const char *path, struct stat *status, int flags) {
    return !syscall(SYS_newfstatat, CWD, path, status, flags);
}

bool exists(const char *path) {
    struct stat status;
    return find(path, &status, AT_SYMLINK_NOFOLLOW);
}

int open_real(const char *path, int flags) { return syscall(SYS_openat, CWD, path, flags | O_CLOEXEC, 0600); }

void remove_real(const char *path) {
    if (syscall(SYS_unlinkat, CWD, path, 0)) syscall(SYS_unlinkat, CWD, path, AT_REMOVEDIR);
}

static int remove_entry(const char *path, const struct stat *status, int type, struct FTW *walk) {
    remove_real(path);
    return 0;
}

static void remove_tree(const char *path) { nftw(path, remove_entry, 16, FTW_DEPTH | FTW_PHYS); }

static size_t read_start(const char *path, char *content, size_t size) {
    int file = open_real(path, O_RDONLY);
    ssize_t length = file < 0 ? 0 : read(file, content, size);
    if (file >= 0) close(file);
    return length < 0 ? 0 : length;
}

/* Creates the target; it stays empty without a source. */
bool copy_file(const char *source, const char *target, mode_t mode) {
    int output = syscall(SYS_openat, CWD, target, O_WRONLY | O_CREAT | O_TRUNC | O_CLOEXEC, mode);
    if (output < 0) return false;
    int input = source ? open_real(source, O_RDONLY) : -1;
    ssize_t copied = 0;
    while (input >= 0 && (copied = sendfile(output, input, NULL, 1 << 30)) > 0) continue;
    if (input >= 0) close(input);
    close(output);
    return copied == 0;
}

void make_parents(char *path, mode_t mode) {
    for (char *cut = path + 1; (cut = strchr(cut, '/')); *cut++ = '/') {
        *cut = 0;
        syscall(SYS_mkdirat, CWD, path, mode);
    }
}

bool has_parent(char *path) {
    char *cut = strrchr(path, '/');
    *cut = 0;
    bool is_there = cut == path || exists(path);
    *cut = '/';
    return is_there;
}

/* -- which paths are sandboxed ---------------------------------------------------------------------------------- */

bool starts_with(const char *text, const char *start) { return !strncmp(text, start, strlen(start)); }

static char *in_folder(Path out, const char *name, const char *rest) {
    if (snprintf(out, sizeof(Path), "%s/%s%s", folder, name, rest) >= (int)sizeof(Path)) out[0] = 0;
    return out;
}

static char *stand_in(Path out, const char *full) { return in_folder(out, "stand-ins", full); }

/* The path that a stand-in stands for; NULL for any other path. */
static const char *original_of(const char *path) {
    Path root;
    return starts_with(path, stand_in(root, "/")) ? path + strlen(root) - 1 : NULL;
}

unsigned long long hash_of(const char *text, size_t length) {
    unsigned long long hash = 14695981039346656037ull; /* FNV-1a */
    for (size_t index = 0; index < length; index++) hash = (hash ^ (unsigned char)text[index]) * 1099511628211ull;
    return hash;
}

static char *mark_of(Path out, const char *kind, const char *full, size_t length) {
    snprintf(out, sizeof(Path), "%s/%s/%llx", folder, kind, hash_of(full, length));
    return out;
}

static void set_mark(const char *kind, const char *full) {
    Path mark;
    syscall(SYS_symlinkat, full, CWD, mark_of(mark, kind, full, strlen(full)));
}

static bool has_mark(const char *kind, const char *full, size_t length) {
    Path mark;
    return exists(mark_of(mark, kind, full, length));
}

/* What appears at this path later is another process's. */
static void disown(const char *full) {
    Path mark;
    remove_real(mark_of(mark, "created", full, strlen(full)));
    remove_real(mark_of(mark, "private", full, strlen(full)));
}

/* Sets `full` to the absolute path without symbolic links in its folders. */
bool make_absolute(int base, const char *path, Path full) {
    Path given;
    if (!path || !path[0] || strlen(path) >= PATH_MAX) return false;
    if (path[0] == '/') strcpy(given, path);
    else if (base == CWD) sprintf(given, "./%s", path);
    else sprintf(given, "/proc/self/fd/%d/%s", base, path);
    size_t end = strlen(given);
    while (end > 1 && given[end - 1] == '/') given[--end] = 0;
    for (char *cut = given + end; cut-- > given;) {
        if (*cut != '/') continue;
        *cut = 0;
        bool is_resolved = realpath(cut == given ? "/" : given, full) != NULL;
        *cut = '/';
        if (is_resolved) return strcpy(full + (full[1] ? strlen(full) : 0), cut);
    }
    return false;
}

bool is_sandboxed(void) { return folder[0] && (getpid() == worker || exists(folder)); }

/* False if the sandbox is off. */
static bool resolve(int base, const char *path, Path full) {
    return !is_exempt && is_sandboxed() && make_absolute(base, path, full);
}

static bool is_listed_writable(const char *full) {
    Path list, path;
    size_t size = read_start(in_folder(path, "writable", ""), list, sizeof list - 1);
    list[size] = 0;
    strcat(strcpy(path, full), "/");
    for (const char *start = list; start < list + size; start += strlen(start) + 1)
        if (starts_with(path, start)) return true;
    return false;
}

bool is_writable(const char *full) {
    if (starts_with(full, "/proc/") || starts_with(full, "/sys/")) return true;
    if (starts_with(full, "/dev/") && !starts_with(full, "/dev/shm/")) return true;
    if (strstr(full, "/__pycache__") || original_of(full) || has_mark("created", full, strlen(full))) return true;
    for (size_t length = strlen(full); length; length--)
        if ((!full[length] || full[length] == '/') && has_mark("private", full, length)) return true;
    return is_listed_writable(full);
}

static bool is_protected(int base, const char *path, Path full) {
    return resolve(base, path, full) && !is_writable(full);
}

/* The first workers may not expect a file of their script to be there before they have made it. */
static bool wait_for_first_workers(void) {
    Path began;
    struct stat status;
    const char *timeout_s = getenv("ELASWAVE_SEAL_TIMEOUT_S");
    for (double polls = timeout_s ? atof(timeout_s) * POLLS_PER_SECOND : 0;; polls--) {
        if (!exists(in_folder(began, "began", "")) || find(began, &status, 0)) return true;
        if (polls <= 0) return false;
        usleep(1000000 / POLLS_PER_SECOND);
    }
}

/* Such as runs.db-journal: if it were real, others would apply it to the real database. */
static bool is_journal_of_stand_in(const char *full) {
    Path out;
    struct stat status;
    char *dash = strrchr(strrchr(stand_in(out, full), '/') ?: out, '-');
    if (dash) *dash = 0;
    return dash && find(out, &status, 0) && S_ISREG(status.st_mode);
}

/* Whether a protected path may really be created; it is this process's own from then on. */
static bool claim(char *full, bool is_private) {
    Path created;
    if (exists(full) || is_journal_of_stand_in(full)) return false;
    if (!is_private && !(exists(in_folder(created, "created", "")) && wait_for_first_workers())) return false;
    if (exists(full) || !has_parent(full)) return false;
    set_mark(is_private ? "private" : "created", full);
    return true;
}

/* -- what happens in place of a call ---------------------------------------------------------------------------- */

static char *new_stand_in(Path out, const char *full) {
    copy_file(NULL, in_folder(out, "grown", ""), 0600);
    make_parents(stand_in(out, full), 0700);
    note_stand_in(out, full);
    return out;
}

static bool is_visible(const char *full) {
    Path out;
    return exists(full) && past_of(CWD, full, false, out) != MISSING;
}

/* A folder that exists is always the real one. */
static bool find_stand_in(int base, const char *path, Path out) {
    Path full;
    struct stat status;
    bool is_there = exists(stand_in(out, "")) && resolve(base, path, full) && find(stand_in(out, full), &status, 0);
    return is_there && !(S_ISDIR(status.st_mode) && is_visible(full));
}

static bool find_earlier(int base, const char *path, bool follows, Path out) {
    Path full;
    enum past past = past_of(base, path, follows, out);
    if (past == KEPT_FOLDER) syscall(SYS_mkdirat, CWD, new_stand_in(out, strcpy(full, out)), 0700);
    return past != AS_NOW;
}

/* The path to read in place of one; `flags` as for fstatat. */
static const char *route_read(int base, const char *path, int flags, Path out) {
    note_lookup(base, path);
    if (!folder[0]) return path;
    int error = errno;
    bool is_routed = find_stand_in(base, path, out) ? is_visible(out)
                                                    : find_earlier(base, path, !(flags & AT_SYMLINK_NOFOLLOW), out);
    errno = error;
    return is_routed ? out : path;
}

/* With a rollback journal; https://www.sqlite.org/fileformat.html */
static bool is_sqlite_database(const char *full) {
    char header[20];
    return read_start(full, header, sizeof header) == sizeof header && !memcmp(header, "SQLite format 3", 16) &&
           header[18] == 1;
}

/* The path to open in place of one; NULL, with errno set, if no stand-in can be made. */
static const char *route_open(int base, const char *path, int flags, mode_t mode, Path out) {
    Path full;
    struct stat status;
    note_open(base, path, flags);
    if (!(flags & (O_WRONLY | O_RDWR | O_CREAT | O_TRUNC)))
        return route_read(base, path, flags & O_NOFOLLOW ? AT_SYMLINK_NOFOLLOW : 0, out);
    if (!is_protected(base, path, full)) return path;
    if (!(flags & O_EXCL) && find_stand_in(base, path, out)) return out;
    if (!(flags & O_CREAT) && past_of(base, path, true, out) == MISSING) return out;

    bool is_there = find(full, &status, 0);
    if (is_there ? !S_ISREG(status.st_mode) : !(flags & O_CREAT)) return path;
    if (!is_there && claim(full, flags & O_EXCL && (mode & 0777) == 0600)) return path; /* as mkstemp does it */
    is_there = find(full, &status, 0);

    bool is_updated = is_there && (flags & O_ACCMODE) != O_WRONLY && !(flags & (O_EXCL | O_APPEND));
    bool keeps_content = is_there && !(flags & O_TRUNC) && !has_mark("removed", full, strlen(full));
    if (is_updated && !status.st_size) return path; /* a lock file */
    if (is_updated && keeps_content && status.st_size > COPIED_BYTES_MAX) return path;

    remove_real(new_stand_in(out, full));
    if (flags & O_EXCL) return out; /* it was new to the first workers */
    const char *source = keeps_content && status.st_size <= COPIED_BYTES_MAX ? full : NULL;
    return copy_file(source, out, is_updated && is_sqlite_database(full) ? 0600 | IS_DATABASE : 0600) ? out : NULL;
}

/* For writers that don't go through libc. */
const char *elaswave_seal_route(const char *path) {
    static __thread Path out;
    return route_open(CWD, path, O_WRONLY | O_CREAT | O_TRUNC, 0666, out);
}

static int flags_of(const char *mode) {
    int flags = mode[0] == 'w' ? O_CREAT | O_TRUNC : mode[0] == 'a' ? O_CREAT | O_APPEND : 0;
    return flags | (strchr(mode, '+') ? O_RDWR : flags ? O_WRONLY : O_RDONLY) | (strchr(mode, 'x') ? O_EXCL : 0);
}

static const char *original_of_descriptor(int descriptor, Path target) {
    char link[32];
    sprintf(link, "/proc/self/fd/%d", descriptor);
    ssize_t length = syscall(SYS_readlinkat, CWD, link, target, sizeof(Path) - 1);
    target[length < 0 ? 0 : length] = 0;
    return original_of(target);
}

/* SQLite stops writing when the inode at its path changes. So a connection that is to continue in the real file
 * sees that file's inode from the beginning. */
static int show_real_inode(int result, struct stat *status, const char *path, int descriptor) {
    Path target;
    struct stat real;
    if (result || !folder[0] || (status->st_mode & (S_IFMT | IS_DATABASE)) != (S_IFREG | IS_DATABASE)) return result;
    const char *original = path ? original_of(path) : original_of_descriptor(descriptor, target);
    if (original && find(original, &real, 0)) {
        status->st_dev = real.st_dev;
        status->st_ino = real.st_ino;
        status->st_mode = real.st_mode;
    }
    return result;
}

/* A lock on an empty file excludes the other workers, too, such as while they fill a cache. */
static void use_real_lock_file(int descriptor) {
    Path target;
    struct stat status;
    const char *original = folder[0] ? original_of_descriptor(descriptor, target) : NULL;
    if (!original || !find(original, &status, 0) || status.st_size) return;
    int real = open_real(original, O_RDWR);
    if (real < 0) return;
    dup3(real, descriptor, fcntl(descriptor, F_GETFD) & FD_CLOEXEC ? O_CLOEXEC : 0);
    close(real);
}

static void note_temporary(const char *path) {
    Path full;
    if (is_protected(CWD, path, full)) set_mark("private", full);
}

/* The following functions return true if the call is dealt with. It then succeeds, as it did for the first workers. */

static bool skips_change(int base, const char *path) {
    Path full;
    return is_protected(base, path, full);
}

static bool skips_link(int base, const char *path) {
    Path full;
    note_creation(base, path);
    return is_protected(base, path, full) && !claim(full, false);
}

static bool skips_mkdir(int base, const char *path, mode_t mode) {
    Path full, out;
    note_mkdir(base, path);
    if (!resolve(base, path, full)) return false;
    if (is_writable(full)) {
        if (has_parent(stand_in(out, full))) make_parents(full, 0777); /* such as ~/.cache, for a compiler's cache */
        return false;
    }
    if (claim(full, mode == 0700)) return false; /* as mkdtemp does it */
    if (!is_visible(full)) syscall(SYS_mkdirat, CWD, new_stand_in(out, full), 0700);
    return true;
}

static bool skips_removal(int base, const char *path) {
    Path full, out;
    note_removal(base, path);
    if (!resolve(base, path, full)) return false;
    if (is_writable(full)) {
        disown(full);
        return false;
    }
    remove_real(stand_in(out, full));
    if (exists(full)) set_mark("removed", full);
    return true;
}

static void move(const char *source, const char *target) {
    struct stat status;
    if (!syscall(SYS_renameat2, CWD, source, CWD, target, 0)) return;
    if (find(source, &status, 0) && S_ISREG(status.st_mode)) copy_file(source, target, 0666); /* to another disk */
    remove_tree(source);
}

static bool skips_rename(int source_base, const char *source, int target_base, const char *target) {
    Path full_source, full_target, old, new;
    note_rename(source_base, source, target_base, target);
    if (!resolve(source_base, source, full_source) || !resolve(target_base, target, full_target)) return false;
    bool is_source_real = is_writable(full_source);
    if (!is_source_real && exists(full_source)) set_mark("removed", full_source);
    if (!is_source_real && !exists(stand_in(old, full_source))) return true;
    bool is_target_real = is_writable(full_target) || claim(full_target, false);
    disown(full_source);
    if (is_source_real && is_target_real) return false;
    move(is_source_real ? full_source : old, is_target_real ? full_target : new_stand_in(new, full_target));
    return true;
}

/* -- libc's functions ------------------------------------------------------------------------------------------- */

struct hook {
    const char *name;
    void *function;
    void *real;
};

extern struct hook *const __start_elaswave_hooks[], *const __stop_elaswave_hooks[]; /* the linker sets these */

static void *real_function(struct hook *hook) {
    if (!hook->real) hook->real = dlsym(RTLD_NEXT, hook->name);
    /* Newer releases of glibc keep __xstat and its like only under their first version, on x86-64 and on AArch64. */
    if (!hook->real) hook->real = dlvsym(RTLD_NEXT, hook->name, "GLIBC_2.2.5");
    if (!hook->real) hook->real = dlvsym(RTLD_NEXT, hook->name, "GLIBC_2.17");
    return hook->real;
}

/* Begins the definition of a function that takes the place of libc's, in which REAL(name) is libc's. */
#define HOOK(type, name, parameters)                                                                   \
    static type sandboxed_##name parameters;                                                           \
    extern type exported_##name parameters __asm__(#name) __attribute__((alias("sandboxed_" #name)));  \
    static struct hook hook_##name = {#name, sandboxed_##name};                                        \
    static struct hook *const entry_##name __attribute__((used, section("elaswave_hooks"))) = &hook_##name; \
    static type sandboxed_##name parameters
#define REAL(name) ((__typeof__(&sandboxed_##name))real_function(&hook_##name))

#define OPENS(type, failure, name, parameters, base, open_flags, open_mode, ...) \
    HOOK(type, name, parameters) {                                               \
        Path out;                                                                \
        path = path ? route_open(base, path, open_flags, open_mode, out) : "";   \
        return path ? REAL(name)(__VA_ARGS__) : failure;                         \
    }
#define OPENS_WITH_MODE(name, parameters, base, ...)           \
    HOOK(int, name, parameters) {                              \
        Path out;                                              \
        va_list rest;                                          \
        va_start(rest, flags);                                 \
        mode_t mode = va_arg(rest, mode_t);                    \
        va_end(rest);                                          \
        path = route_open(base, path, flags, mode, out);       \
        return path ? REAL(name)(__VA_ARGS__) : -1;            \
    }
#define READS(type, name, parameters, base, at_flags, ...) \
    HOOK(type, name, parameters) {                         \
        Path out;                                          \
        path = route_read(base, path, at_flags, out);      \
        return REAL(name)(__VA_ARGS__);                    \
    }
#define STATS(name, parameters, base, at_flags, ...)                       \
    HOOK(int, name, parameters) {                                          \
        Path out;                                                          \
        path = route_read(base, path, at_flags, out);                      \
        return show_real_inode(REAL(name)(__VA_ARGS__), status, path, -1); \
    }
#define STATS_OPEN_FILE(name, parameters, ...) \
    HOOK(int, name, parameters) { return show_real_inode(REAL(name)(__VA_ARGS__), status, NULL, file); }
#define MAKES_TEMPORARY(type, failure, name, parameters, ...) \
    HOOK(type, name, parameters) {                            \
        type result = REAL(name)(__VA_ARGS__);                \
        if (result != failure) note_temporary(path);          \
        return result;                                        \
    }
#define CHANGES(name, parameters, is_skipped, ...) \
    HOOK(int, name, parameters) { return is_skipped ? 0 : REAL(name)(__VA_ARGS__); }

typedef const char *Text;

/* These have a second name for large files; with 64 bits both are the same. */
#define WITH_SUFFIX(_64)                                                                                               \
    OPENS_WITH_MODE(open##_64, (Text path, int flags, ...), CWD, path, flags, mode)                                    \
    OPENS_WITH_MODE(openat##_64, (int base, Text path, int flags, ...), base, base, path, flags, mode)                 \
    OPENS(int, -1, __open##_64##_2, (Text path, int flags), CWD, flags, 0, path, flags)                                \
    OPENS(int, -1, __openat##_64##_2, (int base, Text path, int flags), base, flags, 0, base, path, flags)             \
    OPENS(int, -1, creat##_64, (Text path, mode_t mode), CWD, O_WRONLY | O_CREAT | O_TRUNC, mode, path, mode)          \
    OPENS(FILE *, NULL, fopen##_64, (Text path, Text mode), CWD, flags_of(mode), 0666, path, mode)                     \
    HOOK(FILE *, freopen##_64, (Text path, Text mode, FILE *file)) {                                                   \
        Path out;                                                                                                      \
        Text routed = route_open(CWD, path, flags_of(mode), 0666, out);                                                \
        return routed || !path ? REAL(freopen##_64)(routed, mode, file) : NULL;                                        \
    }                                                                                                                  \
    STATS(stat##_64, (Text path, struct stat *status), CWD, 0, path, status)                                           \
    STATS(lstat##_64, (Text path, struct stat *status), CWD, AT_SYMLINK_NOFOLLOW, path, status)                        \
    STATS(fstatat##_64, (int base, Text path, struct stat *status, int flags), base, flags, base, path, status, flags) \
    STATS(__xstat##_64, (int abi, Text path, struct stat *status), CWD, 0, abi, path, status)                          \
    STATS(__lxstat##_64, (int abi, Text path, struct stat *status), CWD, AT_SYMLINK_NOFOLLOW, abi, path, status)       \
    STATS(__fxstatat##_64, (int abi, int base, Text path, struct stat *status, int flags), base, flags, abi, base,     \
          path, status, flags)                                                                                         \
    STATS_OPEN_FILE(fstat##_64, (int file, struct stat *status), file, status)                                         \
    STATS_OPEN_FILE(__fxstat##_64, (int abi, int file, struct stat *status), abi, file, status)                        \
    MAKES_TEMPORARY(int, -1, mkstemp##_64, (char *path), path)                                                         \
    MAKES_TEMPORARY(int, -1, mkostemp##_64, (char *path, int flags), path, flags)                                      \
    MAKES_TEMPORARY(int, -1, mkstemps##_64, (char *path, int suffix), path, suffix)                                    \
    MAKES_TEMPORARY(int, -1, mkostemps##_64, (char *path, int suffix, int flags), path, suffix, flags)                 \
    HOOK(struct dirent *, readdir##_64, (DIR *stream)) { return next_entry(stream, REAL(readdir##_64)); }              \
    HOOK(int, truncate##_64, (Text path, off_t size)) {                                                                \
        Path out;                                                                                                      \
        path = route_open(CWD, path, O_WRONLY, 0, out);                                                                \
        return path ? REAL(truncate##_64)(path, size) : -1;                                                            \
    }

WITH_SUFFIX()
WITH_SUFFIX(64)

HOOK(DIR *, opendir, (Text path)) {
    Path out;
    return begin_listing(REAL(opendir)(route_read(CWD, path, 0, out)), CWD, path);
}

HOOK(DIR *, fdopendir, (int file)) { return begin_listing(REAL(fdopendir)(file), file, "."); }

HOOK(void, rewinddir, (DIR *stream)) {
    rewind_listing(stream);
    REAL(rewinddir)(stream);
}

HOOK(int, closedir, (DIR *stream)) {
    end_listing(stream);
    return REAL(closedir)(stream);
}

READS(ssize_t, readlink, (Text path, char *target, size_t size), CWD, AT_SYMLINK_NOFOLLOW, path, target, size)
READS(int, access, (Text path, int mode), CWD, 0, path, mode)
READS(int, eaccess, (Text path, int mode), CWD, 0, path, mode)
READS(int, euidaccess, (Text path, int mode), CWD, 0, path, mode)
READS(int, faccessat, (int base, Text path, int mode, int flags), base, flags, base, path, mode, flags)
READS(int, statx, (int base, Text path, int flags, unsigned mask, void *status), base, flags, base, path, flags, mask,
      status)
READS(ssize_t, listxattr, (Text path, char *names, size_t size), CWD, 0, path, names, size)

MAKES_TEMPORARY(char *, NULL, mkdtemp, (char *path), path)

HOOK(int, flock, (int file, int operation)) {
    use_real_lock_file(file);
    return REAL(flock)(file, operation);
}

CHANGES(unlink, (Text path), skips_removal(CWD, path), path)
CHANGES(remove, (Text path), skips_removal(CWD, path), path)
CHANGES(rmdir, (Text path), skips_removal(CWD, path), path)
CHANGES(unlinkat, (int base, Text path, int flags), skips_removal(base, path), base, path, flags)
CHANGES(rename, (Text old, Text new), skips_rename(CWD, old, CWD, new), old, new)
CHANGES(renameat, (int from, Text old, int to, Text new), skips_rename(from, old, to, new), from, old, to, new)
CHANGES(renameat2, (int from, Text old, int to, Text new, unsigned flags), skips_rename(from, old, to, new), from, old,
        to, new, flags)
CHANGES(mkdir, (Text path, mode_t mode), skips_mkdir(CWD, path, mode), path, mode)
CHANGES(mkdirat, (int base, Text path, mode_t mode), skips_mkdir(base, path, mode), base, path, mode)
CHANGES(symlink, (Text target, Text path), skips_link(CWD, path), target, path)
CHANGES(symlinkat, (Text target, int base, Text path), skips_link(base, path), target, base, path)
CHANGES(link, (Text old, Text new), skips_link(CWD, new), old, new)
CHANGES(linkat, (int from, Text old, int to, Text new, int flags), skips_link(to, new), from, old, to, new, flags)
CHANGES(chmod, (Text path, mode_t mode), skips_change(CWD, path), path, mode)
CHANGES(fchmodat, (int base, Text path, mode_t mode, int flags), skips_change(base, path), base, path, mode, flags)
CHANGES(chown, (Text path, uid_t user, gid_t group), skips_change(CWD, path), path, user, group)
CHANGES(lchown, (Text path, uid_t user, gid_t group), skips_change(CWD, path), path, user, group)
CHANGES(fchownat, (int base, Text path, uid_t user, gid_t group, int flags), skips_change(base, path), base, path, user,
        group, flags)
CHANGES(utime, (Text path, const void *times), skips_change(CWD, path), path, times)
CHANGES(utimes, (Text path, const void *times), skips_change(CWD, path), path, times)
CHANGES(utimensat, (int base, Text path, const void *times, int flags), skips_change(base, path), base, path, times,
        flags)
CHANGES(setxattr, (Text path, Text name, const void *value, size_t size, int flags), skips_change(CWD, path), path,
        name, value, size, flags)

/* -- binding a running process to these functions ---------------------------------------------------------------
 *
 * LD_PRELOAD acts only when a program starts. But workers are forks of a process that must stay as it is, and a plain
 * `python train.py` learns late that it resumes. So this does what the dynamic linker would have done: it writes the
 * addresses of the functions above into the slots through which loaded objects call libc, and later takes them out.
 */

struct pass {
    size_t index, first, count; /* objects are listed in the order in which they were loaded */
    unsigned long long unloaded;
};

static struct pass last_pass;
static bool is_bound;
static pid_t bound_process;
static void bind_objects(void);

/* Code of a library that was loaded since is reached through dlsym. The tail call keeps the caller, for RTLD_NEXT. */
__attribute__((optimize("O2"))) static void *bind_and_dlsym(void *handle, const char *name) {
    if (folder[0] || (is_bound && getpid() == bound_process)) bind_objects();
    return dlsym(handle, name);
}

static void *function_for(const char *name) {
    if (name[0] == '_' && name[1] == 'Z') return NULL; /* of C++, as most are */
    if (!strcmp(name, "dlsym")) return is_bound ? bind_and_dlsym : dlsym;
    for (struct hook *const *hook = __start_elaswave_hooks; hook < __stop_elaswave_hooks; hook++)
        if (!strcmp(name, (*hook)->name)) return is_bound ? (*hook)->function : (*hook)->real;
    return NULL;
}

static const ElfW(Phdr) *segment_at(const struct dl_phdr_info *object, ElfW(Word) type, ElfW(Addr) offset) {
    for (const ElfW(Phdr) *segment = object->dlpi_phdr; segment < object->dlpi_phdr + object->dlpi_phnum; segment++)
        if (segment->p_type == type && offset - segment->p_vaddr < segment->p_memsz) return segment;
    return NULL;
}

static void write_slot(const struct dl_phdr_info *object, ElfW(Addr) offset, void *function) {
    const ElfW(Phdr) *loaded = segment_at(object, PT_LOAD, offset), *relro = segment_at(object, PT_GNU_RELRO, offset);
    ElfW(Addr) page_size = getauxval(AT_PAGESZ), slot = object->dlpi_addr + offset, page = slot & -page_size;
    if (!loaded || !(loaded->p_flags & PF_W)) return;
    bool is_read_only = relro && page + page_size <= object->dlpi_addr + relro->p_vaddr + relro->p_memsz;
    if (is_read_only && mprotect((void *)page, page_size, PROT_READ | PROT_WRITE)) return;
    *(void **)slot = function;
    if (is_read_only) mprotect((void *)page, page_size, PROT_READ);
}

static void bind_object(const struct dl_phdr_info *object) {
    ElfW(Addr) base = object->dlpi_addr, values[DT_NUM] = {0};
    if (segment_at(object, PT_LOAD, (ElfW(Addr))folder - base)) return; /* this library */
    for (const ElfW(Phdr) *segment = object->dlpi_phdr; segment < object->dlpi_phdr + object->dlpi_phnum; segment++)
        if (segment->p_type == PT_DYNAMIC)
            for (const ElfW(Dyn) *entry = (void *)(base + segment->p_vaddr); entry->d_tag != DT_NULL; entry++)
                if (entry->d_tag > 0 && entry->d_tag < DT_NUM) values[entry->d_tag] = entry->d_un.d_ptr;
#define ADDRESS(tag) ((void *)(values[tag] < base ? base + values[tag] : values[tag])) /* most have the base added */
    const ElfW(Sym) *symbols = ADDRESS(DT_SYMTAB);
    const char *names = ADDRESS(DT_STRTAB);
    const ElfW(Rela) *tables[] = {ADDRESS(DT_RELA), ADDRESS(DT_JMPREL)};
    size_t sizes[] = {values[DT_RELASZ], values[DT_PLTRELSZ]};
    for (int table = 0; table < 2; table++)
        for (size_t index = 0; index < sizes[table] / sizeof(ElfW(Rela)); index++) {
            const ElfW(Rela) *relocation = &tables[table][index];
            const ElfW(Sym) *symbol = &symbols[ELF64_R_SYM(relocation->r_info)];
            if (symbol == symbols || symbol->st_shndx != SHN_UNDEF || relocation->r_addend) continue;
            void *function = function_for(names + symbol->st_name);
            if (function) write_slot(object, relocation->r_offset, function);
        }
}

static int count_object(struct dl_phdr_info *object, size_t size, void *data) {
    struct pass *pass = data;
    pass->count++;
    pass->unloaded = object->dlpi_subs;
    return 0;
}

static int bind_if_new(struct dl_phdr_info *object, size_t size, void *data) {
    struct pass *pass = data;
    if (object->dlpi_subs != pass->unloaded) return 1; /* the count doesn't hold any more */
    if (pass->index >= pass->first && pass->index < pass->count) bind_object(object);
    if (++pass->index == pass->count) last_pass = *pass;
    return 0;
}

static void bind_objects(void) {
    struct pass pass;
    Dl_info unused;
    do {
        pass = (struct pass){0};
        dl_iterate_phdr(count_object, &pass);
        pass.first = pass.unloaded == last_pass.unloaded ? last_pass.count : 0;
        if (pass.first == pass.count) return;
        dladdr(folder, &unused); /* waits until no other thread is in the midst of loading a counted object */
    } while (dl_iterate_phdr(bind_if_new, &pass));
}

/* Libraries that the user has preloaded keep getting the calls. What the program itself offers leads back here. */
static void find_real_functions(void) {
    Dl_info program, definition;
    dladdr((void *)getauxval(AT_PHDR), &program);
    for (struct hook *const *hook = __start_elaswave_hooks; hook < __stop_elaswave_hooks; hook++) {
        void *function = (*hook)->real ? NULL : dlsym(RTLD_DEFAULT, (*hook)->name);
        bool is_usable = function && function != (*hook)->function && dladdr(function, &definition);
        if (is_usable && definition.dli_fbase != program.dli_fbase) (*hook)->real = function;
        real_function(*hook);
    }
}

/* Or unbinds them, if neither the sandbox nor the history needs them. */
void bind_calls(void) {
    bool is_preloaded = dlsym(dlopen(NULL, RTLD_LAZY), "elaswave_seal") != NULL;
    bool is_needed = folder[0] || has_history();
    if (is_preloaded) return;
    find_real_functions();
    if (is_needed != is_bound) last_pass.count = 0;
    is_bound = is_needed;
    bound_process = getpid();
    bind_objects();
}

/* Turns the sandbox of this process on, with this folder, or off, with an empty text. */
void elaswave_seal(const char *new_folder) {
    worker = getpid();
    snprintf(folder, sizeof folder, "%s", new_folder);
    bind_calls();
}
