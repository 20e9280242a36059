/* Lets the setup of a new worker find the files as the first workers have left them in theirs; see the sandbox.
 *
 * Before a worker creates, overwrites or removes a file, it notes that in the record of the newest training. A sealed
 * process undoes, for its own reads, the records of all trainings that its script has not begun yet.
 *
 *   <training>/new/<path>    an empty file: there was nothing at <path> when the training began
 *   <training>/old/<path>    what was at <path> then, if a setup has read it
 *   <training>/read/<name>   a Bloom filter of what one worker has read in its setups
 *   <training>/main/<name>   a Bloom filter of the main worker's looks for folders in that training's setup
 *   <training>/other/<name>  the same of another worker
 *   <training>/lost          a link to a path whose content could not be kept
 *
 * A script that restarts without its checkpoint has one record, which keeps all that its earlier starts have written.
 *
 * Each name in <path> stands between two `=`, so that no script finds it by a pattern for its checkpoints.
 */
#include "seal.h"

#include <pthread.h>
#include <sys/statvfs.h>

#define FILTER_BYTES (128 << 10)
#define READS_MAX 500000 /* they fill the filter; a script that keeps its processes never ends its setup */
#define SMALL_BYTES (16 << 20)
#define COPIED_BYTES_MAX (16ll << 30) /* by one worker, which stands still meanwhile */
#define FREE_PER_KEPT_BYTE 3          /* the script's next saves need room, too */
#define MARKS_MAX 10000               /* by one worker in one folder, which may get a sample in each step */
#define SLOTS 1024
#define LISTINGS_MAX 64
#define LINKS_MAX 40
#define EXIT_REFUSED 65

static char records[PATH_MAX];
static Path unnoted; /* beginnings of paths, each followed by a zero byte */
static int num_begun; /* trainings */
static bool is_in_setup, sees_past, is_main;
static double restarted_since; /* if not 0, files are needed that were written from then on; none may be lost */
static bool follows_looks; /* not in a child program, which can't know the folders that its worker has come to */

static unsigned char filter[FILTER_BYTES];
static struct timespec filters_merged_at;
static struct looks {
    unsigned char filter[FILTER_BYTES];
    struct timespec merged_at;
} own_looks, first_looks[2]; /* in the present setup; those of the first workers by `is_main` */
static unsigned long long settled[SLOTS]; /* paths that need no further note, such as a log that each step opens */
static int num_marks[SLOTS];
static long long kept_bytes, copied_bytes;

int elaswave_history_version(void) { return 3; }

bool has_history(void) { return records[0]; }

void elaswave_history(const char *folder, const char *starts, int size, int begun, int in_setup, int past,
                      int of_main, double since) {
    if (begun != num_begun) {
        memset(settled, 0, sizeof settled);
        memset(&own_looks, 0, sizeof own_looks);
        memset(first_looks, 0, sizeof first_looks);
    }
    if (size < (int)sizeof unnoted) memcpy(unnoted, starts, size + 1);
    if (strcmp(records, folder)) snprintf(records, sizeof records, "%s", folder);
    num_begun = begun;
    is_in_setup = in_setup;
    sees_past = past;
    is_main = of_main;
    follows_looks = true;
    restarted_since = since;
    bind_calls();
}

const unsigned char *elaswave_history_filter(void) { return filter; }

const unsigned char *elaswave_history_looks(void) { return own_looks.filter; }

/* A loader's process would never learn that the setup is over. */
static void end_setup(void) { is_in_setup = false; }

__attribute__((constructor)) static void inherit_past(void) {
    const char *inherited = getenv("ELASWAVE_SEAL_PAST");
    char *folder;
    pthread_atfork(NULL, NULL, end_setup);
    if (!inherited) return;
    num_begun = strtol(inherited, &folder, 10);
    snprintf(records, sizeof records, "%s", folder);
    sees_past = true;
}

/* Empty if it would be too long. */
static char *in_record(Path out, int training, const char *part, const char *full) {
    size_t length = sprintf(out, "%s/%d/%s", records, training, part);
    for (int size; *full == '/' && length < PATH_MAX; full += size) {
        size = strcspn(++full, "/");
        if (size) length += snprintf(out + length, sizeof(Path) - length, "/=%.*s=", size, full);
    }
    if (length >= PATH_MAX) out[0] = 0;
    return out;
}

static char *in_newest(Path out, const char *part, const char *full) {
    return in_record(out, num_begun - 1, part, full);
}

static bool is_dots(const char *name) { return !strcmp(name, ".") || !strcmp(name, ".."); }

static bool append_name(Path path, const char *name) {
    return strlen(path) + strlen(name) < PATH_MAX && strcat(strcat(path, "/"), name);
}

static size_t parent_length(const char *full) { return strrchr(full, '/') - full; }

static bool read_link(const char *path, Path target) {
    ssize_t length = syscall(SYS_readlinkat, CWD, path, target, PATH_MAX);
    target[length < 0 ? 0 : length] = 0;
    return length > 0;
}

/* -- what setups have read --------------------------------------------------------------------------------------- */

static bool test_bits(unsigned char *bits, unsigned long long hash, bool adds) {
    bool is_in = true;
    for (int round = 0; round < 3; round++, hash >>= 20) {
        unsigned char *byte = &bits[hash / 8 % FILTER_BYTES], bit = 1 << hash % 8;
        is_in &= !!((adds ? __atomic_or_fetch(byte, bit, __ATOMIC_RELAXED) : *byte) & bit);
    }
    return is_in;
}

static bool test_filter(const char *text, size_t length, bool adds) {
    return test_bits(filter, hash_of(text, length), adds);
}

int elaswave_history_has_read(const char *full) { return test_filter(full, strlen(full), false); }

static void note_read(const char *full) {
    static long long num_reads;
    if (++num_reads > READS_MAX) {
        memset(filter, 0xff, sizeof filter);
        end_setup();
    }
    test_filter(full, strlen(full), true);
    test_filter(full, parent_length(full) + 1, true);
}

/* Adds the filters in a part of a record to `bits`, if there are new ones. */
static void merge_filters(int training, const char *part, unsigned char *bits, struct timespec *merged_at) {
    Path path;
    struct stat status;
    if (!find(in_record(path, training, part, ""), &status, 0)) return;
    if (!memcmp(&status.st_mtim, merged_at, sizeof *merged_at)) return;
    DIR *stream = opendir(path);
    for (struct dirent *entry; stream && (entry = readdir(stream));) {
        int file = append_name(in_record(path, training, part, ""), entry->d_name) ? open_real(path, O_RDONLY) : -1;
        if (file < 0) continue;
        for (ssize_t size, done = 0; (size = read(file, path, sizeof path)) > 0; done += size)
            for (ssize_t index = 0; index < size && done + index < FILTER_BYTES; index++)
                bits[done + index] |= path[index];
        close(file);
    }
    if (stream) closedir(stream);
    *merged_at = status.st_mtim;
}

/* Scripts also look for small files beside those that they read, such as a mark of a complete checkpoint. */
static bool is_needed(const char *full, const struct stat *status) {
    const char *name = basename(full);
    if (restarted_since) return S_ISREG(status->st_mode) && status->st_size && status->st_mtime >= restarted_since;
    if (!S_ISREG(status->st_mode)) return S_ISLNK(status->st_mode);
    merge_filters(num_begun - 1, "read", filter, &filters_merged_at); /* one worker removes what all have read */
    return test_filter(full, strlen(full), false) ||
           (status->st_size <= SMALL_BYTES && test_filter(name, strlen(name), false) &&
            test_filter(full, parent_length(full) + 1, false));
}

/* -- recording --------------------------------------------------------------------------------------------------- */

static bool is_of_system(const char *path) {
    return starts_with(path, "/proc/") || starts_with(path, "/sys/") || starts_with(path, "/dev/") ||
           strstr(path, "/__pycache__");
}

static bool leads_to_unnoted(const char *full) {
    for (const char *start = unnoted; *start; start += strlen(start) + 1)
        if (starts_with(start, full) && start[strlen(full)] == '/') return true;
    return false;
}

static bool is_unnoted(const char *full) {
    for (const char *start = unnoted; *start; start += strlen(start) + 1)
        if (starts_with(full, start)) return true;
    return is_of_system(full);
}

static bool is_noted(int base, const char *path, Path full) {
    return path && !is_unnoted(path) && make_absolute(base, path, full) && !is_unnoted(full);
}

/* Whether the path, or a folder above it, has a mark. */
static bool is_new(const char *full) {
    Path mark;
    struct stat status;
    return find(in_newest(mark, "new", full), &status, 0) ? S_ISREG(status.st_mode) : errno == ENOTDIR;
}

static int *marks_beside(const char *full) { return &num_marks[hash_of(full, parent_length(full)) % SLOTS]; }

/* False if something was at this path before, and has been removed since. */
static bool mark_new(const char *full) {
    Path mark;
    if (*marks_beside(full) >= MARKS_MAX || is_new(full)) return true;
    if (leads_to_unnoted(full) || exists(in_newest(mark, "old", full)) || !*in_newest(mark, "new", full)) return false;
    if (!has_parent(mark)) make_parents(mark, 0777);
    return copy_file(NULL, mark, 0666) && ++*marks_beside(full);
}

static bool has_room(const char *path, long long bytes) {
    struct statvfs disk;
    if (bytes <= SMALL_BYTES || statvfs(path, &disk)) return true;
    return (double)disk.f_bavail * disk.f_frsize >= (double)FREE_PER_KEPT_BYTE * (kept_bytes + bytes);
}

static bool store(const char *full, const struct stat *status, const char *kept, bool may_link) {
    Path other;
    if (S_ISLNK(status->st_mode)) return read_link(full, other) && !syscall(SYS_symlinkat, other, CWD, kept);
    if (!has_room(records, status->st_size)) return false;
    kept_bytes += status->st_size;
    if (may_link && !syscall(SYS_linkat, CWD, full, CWD, kept, 0)) return true;
    if ((copied_bytes += status->st_size) > COPIED_BYTES_MAX) return false;
    snprintf(other, sizeof other, "%s/copy-%ld-%p", records, syscall(SYS_gettid), (void *)other);
    bool is_stored = copy_file(full, other, status->st_mode & 0777);
    syscall(SYS_utimensat, CWD, other, (struct timespec[]){status->st_atim, status->st_mtim}, 0);
    /* If another worker has stored it meanwhile, that one may have begun to write. */
    is_stored = is_stored && !exists(kept) && !syscall(SYS_renameat2, CWD, other, CWD, kept, 0);
    remove_real(other);
    return is_stored;
}

/* `may_link`: the name is about to go, and the content stays as it is. */
static void keep_file(const char *full, const struct stat *status, bool may_link) {
    Path kept;
    if (is_new(full) || exists(in_newest(kept, "old", full)) || !kept[0] || !is_needed(full, status)) return;
    if (!exists(in_newest(kept, "lost", ""))) {
        make_parents(in_newest(kept, "old", full), 0777);
        if (restarted_since && status->st_nlink > 1) may_link = false; /* it may be overwritten by another name */
        if (store(full, status, kept, may_link) || exists(kept) || !exists(full)) return;
        syscall(SYS_symlinkat, full, CWD, in_newest(kept, "lost", ""));
    }
    if (restarted_since) _exit(EXIT_REFUSED);
}

/* Calls `visit` with both paths extended by each name in the first. */
static void visit_entries(Path first, Path second, void (*visit)(Path, Path)) {
    size_t first_length = strlen(first), second_length = strlen(second);
    struct stat status;
    DIR *stream = find(first, &status, AT_SYMLINK_NOFOLLOW) && S_ISDIR(status.st_mode) ? opendir(first) : NULL;
    for (struct dirent *entry; stream && (entry = readdir(stream)); first[first_length] = second[second_length] = 0)
        if (!is_dots(entry->d_name) && append_name(first, entry->d_name) && append_name(second, entry->d_name))
            visit(first, second);
    if (stream) closedir(stream);
}

static void keep_moved(Path source, Path target) {
    struct stat status;
    if (is_new(source) || !find(source, &status, AT_SYMLINK_NOFOLLOW)) return;
    keep_file(source, &status, false); /* it may be overwritten under its new name */
    visit_entries(source, target, keep_moved);
}

static void mark_moved(Path source, Path target) {
    struct stat status;
    if (find(target, &status, AT_SYMLINK_NOFOLLOW)) keep_file(target, &status, true);
    else if (mark_new(target)) return;
    visit_entries(source, target, mark_moved);
}

/* The mark of a file goes when the file has gone, which is known at the thread's next note. */
static __thread char leaving[PATH_MAX];

static void drop_last_mark(void) {
    Path mark;
    if (leaving[0] && !exists(leaving) && !syscall(SYS_unlinkat, CWD, in_newest(mark, "new", leaving), 0)) {
        --*marks_beside(leaving);
        if (exists(leaving)) mark_new(leaving); /* by another worker, which has still found the mark */
    }
    leaving[0] = 0;
}

static void note_leaving(const char *full) {
    if (strlen(full) < sizeof leaving) strcpy(leaving, full);
}

static bool is_recording(void) { return num_begun && !sees_past && !is_exempt && !is_sandboxed(); }

/* Runs the statement that follows without these hooks, and leaves errno as it was. */
#define UNOBSERVED for (int error = errno, is_due = is_exempt = true; is_due; is_due = is_exempt = false, errno = error)

/* -- folders that a setup makes ---------------------------------------------------------------------------------
 *
 * A script may name its folder by those that it finds. So a new worker misses such a folder as the first workers in its
 * role have, until it makes that folder itself or writes into it. Lookups and listings are told apart, as another
 * worker may have made the folder between the two.
 */

enum look {
    MADE,
    MISSED,       /* by a lookup */
    FOUND,        /* by a lookup, other than after MISSED_OWN */
    MISSED_OWN,   /* the worker has missed it, and then come to make it */
    LISTED,       /* its entries */
    ENTRY,        /* it was in a listing, other than after UNLISTED_OWN */
    UNLISTED_OWN, /* the worker has listed the folder above, and then come to make it */
    HOLDS_DATA,   /* a file below it was found */
    REACHED,      /* this new worker has come to make it */
};

static bool test_look(struct looks *looks, enum look look, const char *full, size_t length, bool adds) {
    unsigned long long hash = (hash_of(full, length) + look) * 0x9e3779b97f4a7c15ull;
    return test_bits(looks->filter, hash ^ hash >> 32, adds);
}

static bool has_look(struct looks *looks, enum look look, const char *full, size_t length) {
    return test_look(looks, look, full, length, false);
}

static void add_look(enum look look, const char *full, size_t length) {
    test_look(&own_looks, look, full, length, true);
}

/* The length of the folder above the first `length` bytes of a path. */
static size_t above(const char *full, size_t length) { return (const char *)memrchr(full, '/', length) - full; }

static bool is_looking(void) { return is_in_setup && !is_exempt && !is_sandboxed(); }

static void note_data_in(const char *full, size_t length) {
    for (; length; length = above(full, length)) add_look(HOLDS_DATA, full, length);
}

static void note_found(const char *full, bool is_folder) {
    size_t length = is_folder ? strlen(full) : parent_length(full);
    if (!is_folder) note_data_in(full, length);
    for (; length; length = above(full, length))
        if (!has_look(&own_looks, MISSED_OWN, full, length)) add_look(FOUND, full, length);
}

static void note_look(int base, const char *path) {
    Path full, target;
    struct stat status;
    if (!is_noted(base, path, full)) return;
    if (find(full, &status, 0)) {
        note_found(full, S_ISDIR(status.st_mode));
        if (read_link(full, target) && realpath(full, target)) note_found(target, S_ISDIR(status.st_mode));
    } else {
        for (; full[0] && !exists(full); full[parent_length(full)] = 0) add_look(MISSED, full, strlen(full));
    }
}

void note_lookup(int base, const char *path) {
    if (!is_in_setup || !path) return;
    const char *name = basename(path);
    test_filter(name, strlen(name), true);
    if (is_looking()) UNOBSERVED note_look(base, path);
}

static void note_entry(const char *folder, const struct dirent *entry) {
    Path full;
    struct stat status;
    if (is_dots(entry->d_name) || !append_name(strcpy(full, folder), entry->d_name)) return;
    bool is_folder = entry->d_type == DT_DIR ||
                     (entry->d_type == DT_UNKNOWN && find(full, &status, 0) && S_ISDIR(status.st_mode));
    if (!is_folder) note_data_in(folder, strlen(folder));
    else if (!has_look(&own_looks, UNLISTED_OWN, full, strlen(full))) add_look(ENTRY, full, strlen(full));
}

/* Notes that this process makes a folder, or writes into one. */
static void note_reached(const char *full, size_t length) {
    for (bool is_new_worker = is_sandboxed(); length; length = above(full, length)) {
        if (is_new_worker) add_look(REACHED, full, length);
        if (has_look(&own_looks, MISSED, full, length)) add_look(MISSED_OWN, full, length);
        if (has_look(&own_looks, LISTED, full, above(full, length))) add_look(UNLISTED_OWN, full, length);
    }
}

void note_mkdir(int base, const char *path) {
    Path full;
    note_creation(base, path);
    if (is_exempt || !(is_in_setup || sees_past)) return;
    UNOBSERVED if (is_noted(base, path, full)) {
        if (!is_sandboxed() && !exists(full)) add_look(MADE, full, strlen(full));
        note_reached(full, strlen(full));
    }
}

static void merge_looks(void) {
    for (int role = 0; follows_looks && role < 2; role++)
        UNOBSERVED merge_filters(num_begun, role ? "main" : "other", first_looks[role].filter,
                                 &first_looks[role].merged_at);
}

static bool has_any_look(enum look look, const char *full) {
    return has_look(&first_looks[0], look, full, strlen(full)) || has_look(&first_looks[1], look, full, strlen(full));
}

/* A filter may have a path that nobody has added. A folder that was found has a look that outweighs this; a file has
 * none, so it must never count as made. */
static bool is_made(const char *full) {
    struct stat status;
    return has_any_look(MADE, full) && (!find(full, &status, AT_SYMLINK_NOFOLLOW) || S_ISDIR(status.st_mode));
}

/* Whether a setup has made this folder, and this process has not come to that yet. */
static bool is_ahead(const char *full) {
    return is_made(full) && !has_look(&own_looks, REACHED, full, strlen(full)) && !is_unnoted(full) &&
           !leads_to_unnoted(full) && !is_writable(full);
}

/* Data stays: if it were prepared again, that could take hours, or give other data than the other workers have. */
static bool is_missed(const char *full) {
    struct looks *looks = &first_looks[is_main];
    return has_look(looks, MISSED, full, strlen(full)) && !has_look(looks, FOUND, full, strlen(full)) &&
           !has_any_look(HOLDS_DATA, full) && is_ahead(full);
}

/* A folder in which the training has created something is its output, whatever else it holds. */
static bool is_unlisted(const char *full) {
    Path mark;
    struct looks *looks = &first_looks[is_main];
    size_t parent = parent_length(full);
    bool has_looked = has_look(looks, LISTED, full, parent) || has_look(looks, MISSED, full, parent);
    return has_looked && !has_look(looks, ENTRY, full, strlen(full)) && is_ahead(full) &&
           (!has_any_look(HOLDS_DATA, full) || exists(in_record(mark, num_begun, "new", full)));
}

/* Scripts refuse an output folder that isn't empty. The first workers have missed this one, and never listed it. */
static bool seems_empty(const char *folder) {
    Path mark;
    struct looks *looks = &first_looks[is_main];
    return has_look(looks, MISSED, folder, strlen(folder)) && !has_look(looks, LISTED, folder, strlen(folder)) &&
           is_ahead(folder) && exists(in_record(mark, num_begun, "new", folder));
}

/* -- recording files --------------------------------------------------------------------------------------------- */

static void note_write(Path full, int flags) {
    struct stat status;
    unsigned long long hash = hash_of(full, strlen(full)) + !(flags & O_TRUNC);
    if (!find(full, &status, 0)) {
        drop_last_mark();
        if (flags & O_CREAT && has_parent(full)) mark_new(full);
    } else if (S_ISREG(status.st_mode) && status.st_size && !(flags & O_EXCL) && settled[hash % SLOTS] != hash) {
        /* A large file that is updated is data or a log. Closing a database here would drop the locks on it. */
        bool is_small_write = status.st_size <= SMALL_BYTES && (flags & O_ACCMODE) == O_WRONLY;
        if (flags & O_TRUNC || (is_small_write && !(restarted_since && flags & O_APPEND)))
            keep_file(full, &status, false);
        settled[hash % SLOTS] = hash;
    }
}

static void note_opened_file(int base, const char *path, int flags, bool writes) {
    Path full, target;
    if (!is_noted(base, path, full)) return;
    if (read_link(full, target) && realpath(full, target)) strcpy(full, target);
    if (is_in_setup && flags & (O_WRONLY | O_RDWR | O_CREAT)) note_reached(full, parent_length(full));
    if (writes) note_write(full, flags);
    if (is_in_setup) note_read(full);
}

void note_open(int base, const char *path, int flags) {
    bool writes = flags & (O_WRONLY | O_RDWR | O_CREAT | O_TRUNC) && is_recording();
    if (writes || (is_in_setup && !is_exempt)) UNOBSERVED note_opened_file(base, path, flags, writes);
}

void note_creation(int base, const char *path) {
    Path full;
    if (!is_recording()) return;
    UNOBSERVED if (is_noted(base, path, full) && !exists(full)) note_write(full, O_CREAT);
}

/* In a sandbox that a whole job shares, the stand-ins are all that it writes. */
void note_stand_in(const char *path, const char *original) {
    if (!num_begun || !getenv("ELASWAVE_SEAL_WHOLE_JOB") || exists(path)) return;
    if (!is_unnoted(original) && !leads_to_unnoted(original)) mark_new(path);
}

void note_removal(int base, const char *path) {
    Path full;
    struct stat status;
    if (!is_recording()) return;
    UNOBSERVED if (is_noted(base, path, full) && find(full, &status, AT_SYMLINK_NOFOLLOW)) {
        drop_last_mark();
        keep_file(full, &status, true);
        note_leaving(full);
    }
}

void note_rename(int source_base, const char *source, int target_base, const char *target) {
    Path old, new;
    bool writes = is_recording();
    if (!writes && (!is_in_setup || is_exempt)) return;
    UNOBSERVED if (is_noted(target_base, target, new) && make_absolute(source_base, source, old) && exists(old)) {
        if (writes && has_parent(new)) {
            drop_last_mark();
            keep_moved(old, new);
            mark_moved(old, new);
            note_leaving(old);
        }
        if (is_in_setup) note_read(new);
    }
}

/* -- the past ---------------------------------------------------------------------------------------------------- */

/* The number of the first training that no worker has begun; 0 if this process is to see the present. */
static int end_of_records(void) {
    Path record;
    int end = num_begun;
    if (!sees_past || is_exempt || !is_sandboxed()) return 0;
    while (exists(in_record(record, end, "", ""))) end++;
    if (end == num_begun) return 0;
    merge_looks();
    return end;
}

/* Of a path without links, whose folder was there; `kept` is set for KEPT_FILE. The oldest record decides. */
static enum past past_of_entry(const char *full, int end, Path kept) {
    struct stat status;
    for (int training = num_begun; training < end; training++) {
        if (find(in_record(kept, training, "old", full), &status, AT_SYMLINK_NOFOLLOW))
            return S_ISDIR(status.st_mode) ? KEPT_FOLDER : KEPT_FILE;
        if (find(in_record(kept, training, "new", full), &status, 0) && S_ISREG(status.st_mode)) return MISSING;
    }
    return AS_NOW;
}

static bool find_start(int base, const char *path, Path full) {
    char link[32];
    full[0] = 0;
    sprintf(link, "/proc/self/fd/%d", base);
    if (path[0] != '/' && !(base == CWD ? !!getcwd(full, PATH_MAX) : read_link(link, full))) return false;
    if (!strcmp(full, "/")) full[0] = 0;
    return true;
}

/* Resolves a path name by name, as a link such as `latest` may have led elsewhere. */
static enum past walk(const char *path, bool follows, int end, Path full) {
    Path rest, kept, target;
    enum past past = AS_NOW;
    bool has_turned = false;
    int num_links = 0;
    for (char *next = strcpy(rest, path), *name; (name = strsep(&next, "/"));) {
        if (!strcmp(name, "..") && strchr(full, '/')) full[parent_length(full)] = 0;
        if (!name[0] || is_dots(name)) continue;
        if (!append_name(full, name) || is_of_system(full)) return AS_NOW;
        if ((past = past_of_entry(full, end, kept)) == MISSING || is_missed(full)) return MISSING;
        if (past == KEPT_FOLDER || !(next || follows) || !read_link(past == KEPT_FILE ? kept : full, target)) continue;
        if (++num_links > LINKS_MAX || (next && !append_name(target, next))) return AS_NOW;
        has_turned |= past == KEPT_FILE;
        past = AS_NOW;
        full[target[0] == '/' ? 0 : parent_length(full)] = 0;
        next = strcpy(rest, target);
    }
    if (past == KEPT_FILE) return strcpy(full, kept), KEPT_FILE;
    if (past == KEPT_FOLDER && full[0] && !exists(full)) return KEPT_FOLDER;
    return has_turned ? ELSEWHERE : AS_NOW;
}

/* Sets `out` to the path to read; for KEPT_FOLDER, to that of a folder that is gone. `follows`: a link at the end. */
enum past past_of(int base, const char *path, bool follows, Path out) {
    int end = path && path[0] && strlen(path) < PATH_MAX ? end_of_records() : 0;
    enum past past = end && find_start(base, path, out) ? walk(path, follows, end, out) : AS_NOW;
    if (past == MISSING) sprintf(out, "%s/missing", records);
    return past;
}

/* -- listings: the real entries in their order without the new ones, and then those that are gone ------------------ */

static struct listing {
    DIR *kept;
    int training, end; /* `kept` is of that training; -1 while the real entries last. A first worker has no `end` */
    Path folder;
    struct dirent entry;
} *listings[LISTINGS_MAX];
static DIR *listed_streams[LISTINGS_MAX];
static int num_listings;

static int slot_of(DIR *stream) {
    for (int slot = 0; num_listings && stream && slot < LISTINGS_MAX; slot++)
        if (listed_streams[slot] == stream) return slot;
    return -1;
}

static bool has_changed_entries(const char *full, int end) {
    Path path;
    struct looks *looks = &first_looks[is_main];
    if (has_look(looks, LISTED, full, strlen(full)) || has_look(looks, MISSED, full, strlen(full))) return true;
    for (int training = num_begun; training < end; training++)
        if (exists(in_record(path, training, "new", full)) || exists(in_record(path, training, "old", full)))
            return true;
    return false;
}

DIR *begin_listing(DIR *stream, int base, const char *path) {
    int error = errno, end = stream ? end_of_records() : 0;
    struct listing *listing = end || (stream && is_looking()) ? calloc(1, sizeof *listing) : NULL;
    bool is_wanted = listing && (end ? find_start(base, path, listing->folder) &&
                                           walk(path, true, end, listing->folder) != MISSING &&
                                           has_changed_entries(listing->folder, end)
                                     : find_start(dirfd(stream), ".", listing->folder));
    for (int slot = 0; is_wanted && listing && slot < LISTINGS_MAX; slot++)
        if (__sync_bool_compare_and_swap(&listed_streams[slot], NULL, stream)) {
            listing->training = -1;
            listing->end = end;
            if (!end) add_look(LISTED, listing->folder, strlen(listing->folder));
            listings[slot] = listing;
            listing = NULL;
            __sync_fetch_and_add(&num_listings, 1);
        }
    free(listing);
    errno = error;
    return stream;
}

static struct dirent *next_kept_entry(struct listing *listing) {
    Path full, kept;
    for (; listing->training < listing->end; listing->training++) {
        if (!listing->kept) listing->kept = opendir(in_record(kept, listing->training, "old", listing->folder));
        for (struct dirent *entry; listing->kept && (entry = readdir(listing->kept));) {
            if (entry->d_name[0] != '=') continue;
            listing->entry = (struct dirent){.d_ino = entry->d_ino, .d_reclen = sizeof *entry, .d_type = entry->d_type};
            sprintf(listing->entry.d_name, "%.*s", (int)strlen(entry->d_name) - 2, entry->d_name + 1);
            bool is_gone = append_name(strcpy(full, listing->folder), listing->entry.d_name) && !exists(full);
            if (is_gone && past_of_entry(full, listing->training, kept) == AS_NOW) return &listing->entry;
        }
        if (listing->kept) closedir(listing->kept);
        listing->kept = NULL;
    }
    return NULL;
}

static bool was_listed(struct listing *listing, const char *name) {
    Path full, kept;
    int error = errno;
    bool is_known = !is_dots(name) && append_name(strcpy(full, listing->folder), name);
    bool is_hidden = is_known && (is_unlisted(full) || seems_empty(listing->folder));
    enum past past = !is_known ? AS_NOW : is_hidden ? MISSING : past_of_entry(full, listing->end, kept);
    bool was_there = past == AS_NOW || (past != MISSING && exists(full)); /* otherwise it follows among the kept */
    errno = error;
    return was_there;
}

struct dirent *next_entry(DIR *stream, struct dirent *(*read_real)(DIR *)) {
    int slot = is_exempt ? -1 : slot_of(stream);
    if (slot < 0) return read_real(stream);
    struct listing *listing = listings[slot];
    struct dirent *entry = NULL;
    if (!listing->end) {
        if ((entry = read_real(stream))) UNOBSERVED note_entry(listing->folder, entry);
        return entry;
    }
    while (listing->training < 0 && (entry = read_real(stream)))
        if (was_listed(listing, entry->d_name)) return entry;
    if (listing->training < 0) listing->training = num_begun;
    UNOBSERVED entry = next_kept_entry(listing);
    return entry;
}

void rewind_listing(DIR *stream) {
    int slot = slot_of(stream);
    if (slot < 0) return;
    if (listings[slot]->kept) closedir(listings[slot]->kept);
    listings[slot]->kept = NULL;
    listings[slot]->training = -1;
}

void end_listing(DIR *stream) {
    int slot = slot_of(stream);
    if (slot < 0) return;
    rewind_listing(stream);
    free(listings[slot]);
    __atomic_store_n(&listed_streams[slot], NULL, __ATOMIC_RELEASE);
    __sync_fetch_and_sub(&num_listings, 1);
}
