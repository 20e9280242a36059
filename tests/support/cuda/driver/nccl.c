/* NCCL, with a file for each message.
 *
 * An operation waits for its peers in the call. If one has died or given up, the call succeeds all the same, leaves NaN,
 * and stalls its stream until the communicator is aborted or revoked.
 *
 * A file `nccl-FAULT` turns a fault on; see `is_on`. None hits the small operations with which a group connects. */

#include "stand_in.h"

#define __CUDA_FP16_H__ /* these need headers that no package of torch has */
#define __CUDA_BF16_H__
#define __CUDA_FP8_H__
#include <dlfcn.h>
#include <nccl.h>
#include <poll.h>
#include <signal.h>
#include <sys/random.h>

#define DEFERRED_MAX 4096
#define CONNECTING_BYTES_MAX 16
#define SLOW_BATCH_POLLS 200
#define MEMBER_PATH(path, comm, rank) PATH_IN_FOLDER(path, "nccl-%lx-member-%d", (comm)->id, rank)

/* Never freed, as streams and events point to it. */
struct ncclComm {
    uint64_t id;
    int rank, size;
    int sent[GPUS_MAX], received[GPUS_MAX];
    int pids[GPUS_MAX];
    bool has_given_up;
    _Atomic bool is_released;
    _Atomic bool is_freed;
    _Atomic bool has_error;
};

typedef struct {
    ncclComm_t comm;
    int peer;
    void *to;
    size_t size;
    cudaStream_t stream;
} Receive;

static const size_t WIDTHS[] = {1, 1, 4, 4, 8, 8, 2, 4, 8, 2}; /* by ncclDataType_t */
static __thread Receive *deferred;
static __thread int deferred_count, group_depth;

/* -- faults -------------------------------------------------------------------------------------------------------- */

static bool is_on(const char *fault, size_t size) {
    PATH_IN_FOLDER(path, "nccl-%s", fault);
    return size > CONNECTING_BYTES_MAX && file_exists(path);
}

/* With the fault `unwatched`, torch learns of no error, as after its watchdog has seen a launch in progress. */
static bool may_hear_of_error(void *caller) {
    Dl_info place;
    return !is_on("unwatched", SIZE_MAX) || !dladdr(caller, &place) || !strstr(place.dli_fname, "libtorch");
}

/* -- messages ------------------------------------------------------------------------------------------------------ */

static void write_atomically(const char *path, const void *from, size_t size) {
    PATH_IN_FOLDER(draft, "draft-%d", gettid());
    int file = open_file(draft, O_WRONLY | O_CREAT | O_TRUNC);
    if (write(file, from, size) != size) abort();
    close(file);
    syscall(SYS_renameat2, AT_FDCWD, draft, AT_FDCWD, path, 0);
}

static bool read_if_there(const char *path, void *to, size_t size) {
    int file = open_file(path, O_RDONLY);
    if (file < 0) return false;
    if (lseek(file, 0, SEEK_END) != size || pread(file, to, size, 0) != size) {
        stand_in_log("sizes-differ", size);
        abort();
    }
    close(file);
    return true;
}

/* Without Python's lock: on a GPU it is the device that waits. */
static void pause_briefly(void) {
    int (*has_lock)(void) = dlsym(RTLD_DEFAULT, "PyGILState_Check");
    void *(*release_lock)(void) = dlsym(RTLD_DEFAULT, "PyEval_SaveThread");
    void (*take_lock)(void *) = dlsym(RTLD_DEFAULT, "PyEval_RestoreThread");
    void *thread = has_lock() ? release_lock() : NULL;
    usleep(POLL_US);
    if (thread) take_lock(thread);
}

static void give_up(ncclComm_t comm) {
    PATH_IN_FOLDER(path, "nccl-%lx-gone-%d", comm->id, comm->rank);
    if (!comm->has_given_up) write_atomically(path, "", 0);
    comm->has_given_up = true;
}

/* The file `silent-PID` stands for a process that has died, but whose sockets are still open. */
static bool is_gone(ncclComm_t comm, int peer) {
    PATH_IN_FOLDER(gone, "nccl-%lx-gone-%d", comm->id, peer);
    PATH_IN_FOLDER(silent, "silent-%d", comm->pids[peer]);
    struct pollfd process = {syscall(SYS_pidfd_open, comm->pids[peer], 0), POLLIN};
    bool has_died = process.fd < 0 || poll(&process, 1, 0) > 0;
    close(process.fd);
    return has_died || file_exists(gone) || file_exists(silent);
}

static void send_to(ncclComm_t comm, int peer, const void *from, size_t size) {
    PATH_IN_FOLDER(path, "nccl-%lx-%d-%d-%d", comm->id, comm->rank, peer, comm->sent[peer]++);
    if (!comm->has_given_up) write_atomically(path, from, size);
}

static void receive_from(ncclComm_t comm, int peer, void *to, size_t size, cudaStream_t stream) {
    PATH_IN_FOLDER(path, "nccl-%lx-%d-%d-%d", comm->id, peer, comm->rank, comm->received[peer]++);
    while (!file_exists(path) && !comm->has_given_up && !is_gone(comm, peer)) pause_briefly();
    if (!comm->has_given_up && read_if_there(path, to, size)) {
        remove_file(path);
        return;
    }
    give_up(comm);
    memset(to, 0xff, size);
    stall_stream(stream, &comm->is_released);
}

/* -- communicators ------------------------------------------------------------------------------------------------- */

static bool have_all_come(ncclComm_t comm) {
    for (int peer = 0; peer < comm->size; peer++) {
        MEMBER_PATH(path, comm, peer);
        if (!comm->pids[peer] && !read_if_there(path, &comm->pids[peer], sizeof(int))) return false;
    }
    return true;
}

ncclResult_t ncclGetUniqueId(ncclUniqueId *id) { return getrandom(id, sizeof *id, 0) < 0 ? ncclSystemError : 0; }

ncclResult_t ncclCommInitRankConfig(ncclComm_t *created, int size, ncclUniqueId id, int rank, ncclConfig_t *config) {
    ncclComm_t comm = *created = malloc(sizeof *comm);
    *comm = (struct ncclComm){.rank = rank, .size = size};
    memcpy(&comm->id, &id, sizeof comm->id);
    MEMBER_PATH(path, comm, rank);
    write_atomically(path, &(int){getpid()}, sizeof(int));
    stand_in_log("nccl-forms", size);
    if (config->blocking == 0) return ncclInProgress;
    while (!have_all_come(comm)) pause_briefly();
    return 0;
}

ncclResult_t ncclCommGetAsyncError(ncclComm_t comm, ncclResult_t *state) {
    *state = comm->is_released || have_all_come(comm) ? ncclSuccess : ncclInProgress;
    if (*state) usleep(POLL_US); /* torch asks without a pause */
    if (comm->has_error && may_hear_of_error(__builtin_return_address(0))) *state = ncclRemoteError;
    return 0;
}

static ncclResult_t release(ncclComm_t comm, const char *event, bool frees) {
    stand_in_log(comm->is_freed ? "used-after-free" : event, comm->size);
    comm->is_freed |= frees;
    give_up(comm);
    comm->is_released = true;
    return 0;
}

ncclResult_t ncclCommRevoke(ncclComm_t comm, int flags) { return release(comm, "nccl-revoked", false); }
ncclResult_t ncclCommAbort(ncclComm_t comm) { return release(comm, "nccl-aborted", true); }
ncclResult_t ncclCommDestroy(ncclComm_t comm) { return release(comm, "nccl-destroyed", true); }
ncclResult_t ncclCommFinalize(ncclComm_t comm) { return 0; }
ncclResult_t ncclCommCount(ncclComm_t comm, int *size) { *size = comm->size; return 0; }
ncclResult_t ncclCommUserRank(ncclComm_t comm, int *rank) { *rank = comm->rank; return 0; }
ncclResult_t ncclCommRegister(ncclComm_t comm, void *start, size_t size, void **handle) { *handle = start; return 0; }
ncclResult_t ncclCommDeregister(ncclComm_t comm, void *handle) { return 0; }

/* -- operations ---------------------------------------------------------------------------------------------------- */

ncclResult_t ncclGroupStart(void) {
    deferred = deferred ?: malloc(DEFERRED_MAX * sizeof *deferred);
    group_depth++;
    return 0;
}

ncclResult_t ncclGroupEnd(void) {
    if (--group_depth) return 0;
    for (Receive *next = deferred; next < deferred + deferred_count; next++) {
        for (int polls = 0; polls < SLOW_BATCH_POLLS && is_on("slow-batches", next->size); polls++) pause_briefly();
        if (next->comm->is_freed) stand_in_log("used-after-free", next->comm->size);
        receive_from(next->comm, next->peer, next->to, next->size, next->stream);
        if (is_on("wrong-sends", next->size)) memset(next->to, 0, next->size);
    }
    deferred_count = 0;
    return 0;
}

ncclResult_t ncclSend(const void *from, size_t count, ncclDataType_t type, int peer, ncclComm_t comm,
                      cudaStream_t stream) {
    send_to(comm, peer, from, count * WIDTHS[type]);
    return 0;
}

ncclResult_t ncclRecv(void *to, size_t count, ncclDataType_t type, int peer, ncclComm_t comm, cudaStream_t stream) {
    if (deferred_count == DEFERRED_MAX) return ncclInternalError;
    ncclGroupStart();
    deferred[deferred_count++] = (Receive){comm, peer, to, count * WIDTHS[type], stream};
    return ncclGroupEnd();
}

ncclResult_t ncclBroadcast(const void *from, void *to, size_t count, ncclDataType_t type, int root, ncclComm_t comm,
                           cudaStream_t stream) {
    for (int peer = 0; comm->rank == root && peer < comm->size; peer++) send_to(comm, peer, from, count * WIDTHS[type]);
    receive_from(comm, root, to, count * WIDTHS[type], stream);
    return 0;
}

ncclResult_t ncclBcast(void *values, size_t count, ncclDataType_t type, int root, ncclComm_t comm, cudaStream_t stream) {
    return ncclBroadcast(values, values, count, type, root, comm, stream);
}

ncclResult_t ncclAllGather(const void *from, void *to, size_t count, ncclDataType_t type, ncclComm_t comm,
                           cudaStream_t stream) {
    size_t size = count * WIDTHS[type];
    for (int peer = 0; peer < comm->size; peer++) send_to(comm, peer, from, size);
    for (int peer = 0; peer < comm->size; peer++) receive_from(comm, peer, to + peer * size, size, stream);
    if (is_on("crash", size)) raise(SIGSEGV);
    if (is_on("wrong-all-gathers", size) && comm->rank) memset(to, 0, size);
    static bool has_had_error;
    if (is_on("error", size) && !has_had_error) comm->has_error = has_had_error = true;
    if (is_on("stall", size) || comm->has_error) stall_stream(stream, &comm->is_released);
    return 0;
}

static float from_bfloat16(uint16_t bits) { return (union { uint32_t bits; float value; }){(uint32_t)bits << 16}.value; }

static uint16_t to_bfloat16(float value) {
    uint32_t bits = (union { float value; uint32_t bits; }){value}.bits;
    return value != value ? 0x7fc0 : (bits + 0x7fff + (bits >> 16 & 1)) >> 16;
}

#define REDUCE(Stored, Computed, load, store)                                     \
    for (size_t i = 0; i < count; i++) {                                          \
        Computed result = load(((Stored *)rows)[i]);                              \
        for (int row = 1; row < row_count; row++) {                               \
            Computed value = load(((Stored *)rows)[row * count + i]);             \
            if (operation == ncclSum || operation == ncclAvg) result += value;    \
            else if (operation == ncclProd) result *= value;                      \
            else if ((operation == ncclMax) == (value > result)) result = value;  \
        }                                                                         \
        ((Stored *)to)[i] = store(operation == ncclAvg ? result / row_count : result); \
    }                                                                             \
    return 0

static ncclResult_t reduce_rows(void *rows, int row_count, void *to, size_t count, int type, ncclRedOp_t operation) {
    switch (operation <= ncclAvg ? type : -1) {
    case ncclUint8: REDUCE(uint8_t, uint8_t, , );
    case ncclInt32: REDUCE(int32_t, int32_t, , );
    case ncclInt64: REDUCE(int64_t, int64_t, , );
    case ncclFloat32: REDUCE(float, float, , );
    case ncclFloat64: REDUCE(double, double, , );
    case ncclBfloat16: REDUCE(uint16_t, float, from_bfloat16, to_bfloat16);
    default: return ncclInvalidArgument;
    }
}

/* Each peer gets the `count` values that begin `stride` bytes after those of the peer before it. */
static ncclResult_t reduce(const void *from, size_t stride, void *to, size_t count, ncclDataType_t type,
                           ncclRedOp_t operation, ncclComm_t comm, cudaStream_t stream) {
    size_t size = count * WIDTHS[type];
    void *rows = malloc(comm->size * size);
    for (int peer = 0; peer < comm->size; peer++) send_to(comm, peer, from + peer * stride, size);
    for (int peer = 0; peer < comm->size; peer++) receive_from(comm, peer, rows + peer * size, size, stream);
    ncclResult_t result = reduce_rows(rows, comm->size, to, count, type, operation);
    if (is_on("wrong-reductions", size)) memcpy(to, rows, size);
    free(rows);
    return result;
}

ncclResult_t ncclReduceScatter(const void *from, void *to, size_t count, ncclDataType_t type, ncclRedOp_t operation,
                               ncclComm_t comm, cudaStream_t stream) {
    return reduce(from, count * WIDTHS[type], to, count, type, operation, comm, stream);
}

ncclResult_t ncclAllReduce(const void *from, void *to, size_t count, ncclDataType_t type, ncclRedOp_t operation,
                           ncclComm_t comm, cudaStream_t stream) {
    return reduce(from, 0, to, count, type, operation, comm, stream);
}
