/* What seal.c and file_history.c, which are one library, know of each other. */
#define _GNU_SOURCE
#undef _FILE_OFFSET_BITS
#undef _FORTIFY_SOURCE
#include <dirent.h>
#include <errno.h>
#include <fcntl.h>
#include <limits.h>
#include <stdbool.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/stat.h>
#include <sys/syscall.h>
#include <unistd.h>

#define CWD AT_FDCWD

typedef char Path[2 * PATH_MAX + 32];

enum past { AS_NOW, MISSING, KEPT_FILE, KEPT_FOLDER, ELSEWHERE };

#pragma GCC visibility push(hidden)

/* seal.c */
extern __thread bool is_exempt;
bool is_sandboxed(void);
bool is_writable(const char *full);
void bind_calls(void);
bool find(const char *path, struct stat *status, int flags);
bool exists(const char *path);
int open_real(const char *path, int flags);
void remove_real(const char *path);
bool copy_file(const char *source, const char *target, mode_t mode);
void make_parents(char *path, mode_t mode);
bool has_parent(char *path);
bool starts_with(const char *text, const char *start);
bool make_absolute(int base, const char *path, Path full);
unsigned long long hash_of(const char *text, size_t length);

/* file_history.c */
bool has_history(void);
void note_lookup(int base, const char *path);
void note_open(int base, const char *path, int flags);
void note_creation(int base, const char *path);
void note_mkdir(int base, const char *path);
void note_stand_in(const char *path, const char *original);
void note_removal(int base, const char *path);
void note_rename(int source_base, const char *source, int target_base, const char *target);
enum past past_of(int base, const char *path, bool follows, Path out);
DIR *begin_listing(DIR *stream, int base, const char *path);
struct dirent *next_entry(DIR *stream, struct dirent *(*read_real)(DIR *));
void rewind_listing(DIR *stream);
void end_listing(DIR *stream);

#pragma GCC visibility pop
