/* Which GPUs a process sees, and on which it has a context.
 *
 * As the real driver, this reads CUDA_VISIBLE_DEVICES once, and is dead in a fork of a process that has started it.
 * Files in the folder inject faults: `broken-PID` is a sticky error; after `lost-GPU`, a driver that starts doesn't find
 * that GPU, and numbers the others anew. */

#include "stand_in.h"

#include <dlfcn.h>

#define NAME "NVIDIA H100 80GB HBM3"
#define MAJOR 9
#define MULTIPROCESSORS 132
#define UUID_FORMAT "GPU-5a%02x0000-0000-0000-0000-000000000000"
#define NVML_INVALID_ARGUMENT 2

static int starting_pid;
static int visible_count;
static int visible[GPUS_MAX];
static bool has_context[GPUS_MAX];
static __thread int current;

/* A line in the log, and Python's stack in a file of this process. */
void stand_in_log(const char *event, int number) {
    PATH_IN_FOLDER(log_path, "%s", "log");
    int log = open_file(log_path, O_WRONLY | O_CREAT | O_APPEND);
    dprintf(log, "%d %s %d\n", getpid(), event, number);
    close(log);

    void *(*this_thread)(void) = dlsym(RTLD_DEFAULT, "PyGILState_GetThisThreadState");
    const char *(*dump_stack)(int, void *) = dlsym(RTLD_DEFAULT, "PyUnstable_DumpTraceback");
    if (!dump_stack || !this_thread()) return;
    PATH_IN_FOLDER(stacks_path, "stacks-%d", getpid());
    int stacks = open_file(stacks_path, O_WRONLY | O_CREAT | O_APPEND);
    dprintf(stacks, "== %s %d\n", event, number);
    dump_stack(stacks, this_thread());
    close(stacks);
}

static bool has_fault(const char *kind, int number) {
    PATH_IN_FOLDER(path, "%s-%d", kind, number);
    return file_exists(path);
}

static int list_present(int *gpus) {
    int count = 0;
    for (int gpu = 0; gpu < setting("STAND_IN_GPUS"); gpu++)
        if (!has_fault("lost", gpu)) gpus[count++] = gpu;
    return count;
}

/* The GPU with this index or UUID; -1 if there is none. */
static int gpu_named(const char *name) {
    int present[GPUS_MAX];
    int count = list_present(present);
    for (int index = 0; index < count; index++) {
        char number[16], uuid[64];
        sprintf(number, "%d", index);
        sprintf(uuid, UUID_FORMAT, present[index]);
        if (!strcmp(name, number) || !strcmp(name, uuid)) return present[index];
    }
    return -1;
}

static int list_visible(int *gpus) {
    if (!getenv("CUDA_VISIBLE_DEVICES")) return list_present(gpus);
    char *names = strdupa(getenv("CUDA_VISIBLE_DEVICES"));
    int count = 0;
    while (names && count < GPUS_MAX && (gpus[count] = gpu_named(strsep(&names, ","))) >= 0) count++;
    return count;
}

int start_driver(void) {
    if (!starting_pid) {
        visible_count = list_visible(visible);
        starting_pid = getpid();
        stand_in_log("driver", visible_count);
    }
    if (starting_pid != getpid()) return cudaErrorInitializationError;
    return visible_count ? cudaSuccess : cudaErrorNoDevice;
}

int create_context(void) {
    int error = start_driver();
    if (!error && !has_context[current]) {
        has_context[current] = true;
        stand_in_log("context", visible[current]);
    }
    return error;
}

int use_device(void) { return has_fault("broken", getpid()) ? cudaErrorIllegalAddress : create_context(); }

int current_device(void) { return current; }

static int check_index(int index) { return start_driver() ?: index < visible_count ? 0 : cudaErrorInvalidDevice; }

static cudaUUID_t uuid_of(int index) { return (cudaUUID_t){{0x5a, visible[index]}}; }

/* -- the runtime --------------------------------------------------------------------------------------------------- */

int cudaGetLastError(void) { return 0; }
int cudaPeekAtLastError(void) { return 0; }
int cudaDriverGetVersion(int *version) { *version = 13000; return 0; }
int cudaGetDevice(int *index) { *index = current; return start_driver(); }

int cudaGetDeviceCount(int *count) {
    int error = start_driver();
    *count = visible_count;
    return error;
}

int cudaSetDevice(int index) {
    int error = check_index(index);
    if (!error) current = index;
    return error ?: create_context();
}

int cudaDeviceGetAttribute(int *value, int attribute, int index) {
    switch (attribute) {
    case cudaDevAttrComputeCapabilityMajor: *value = MAJOR; break;
    case cudaDevAttrComputeCapabilityMinor: *value = 0; break;
    case cudaDevAttrMultiProcessorCount: *value = MULTIPROCESSORS; break;
    default: *value = 1;
    }
    return check_index(index);
}

int cudaGetDeviceProperties(struct cudaDeviceProp *properties, int index) {
    int error = check_index(index);
    if (error) return error;
    *properties = (struct cudaDeviceProp){
        .name = NAME,
        .uuid = uuid_of(index),
        .major = MAJOR,
        .totalGlobalMem = setting("STAND_IN_MEMORY_BYTES"),
        .warpSize = 32,
        .multiProcessorCount = MULTIPROCESSORS,
        .maxThreadsPerMultiProcessor = 2048,
    };
    return 0;
}

static int unsupported(void) { return cudaErrorNotSupported; }

int cudaGetDriverEntryPointByVersion(const char *name, void **function, unsigned version, uint64_t flags, int *status) {
    *function = dlsym(RTLD_DEFAULT, name) ?: (void *)unsupported;
    if (status) *status = 0;
    return 0;
}

/* -- the driver, whose codes for these errors and attributes are the runtime's -------------------------------------- */

int cuInit(unsigned flags) { return start_driver(); }
int cuDeviceGetCount(int *count) { return starting_pid ? cudaGetDeviceCount(count) : cudaErrorInitializationError; }
int cuDeviceGet(int *device, int index) { *device = index; return check_index(index); }
int cuDeviceGetAttribute(int *value, int attribute, int index) { return cudaDeviceGetAttribute(value, attribute, index); }
int cuDeviceGetName(char *name, int size, int index) { snprintf(name, size, NAME); return check_index(index); }
int cuDeviceGetUuid(cudaUUID_t *uuid, int index) { *uuid = uuid_of(index); return check_index(index); }
int cuDeviceGetUuid_v2(cudaUUID_t *uuid, int index) { return cuDeviceGetUuid(uuid, index); }
int cuDeviceTotalMem_v2(size_t *size, int index) { *size = setting("STAND_IN_MEMORY_BYTES"); return check_index(index); }
int cuCtxGetCurrent(void **context) { *context = &has_context[current]; return create_context(); }
int cuCtxSetCurrent(void *context) { return 0; }

int cuDevicePrimaryCtxGetState(int index, unsigned *flags, int *is_active) {
    *flags = 0;
    *is_active = has_context[index];
    return 0;
}

/* -- NVML, which starts no driver and ignores CUDA_VISIBLE_DEVICES -------------------------------------------------- */

int nvmlInit(void) { return 0; }
int nvmlInit_v2(void) { return 0; }
int nvmlInitWithFlags(unsigned flags) { return 0; }
int nvmlShutdown(void) { return 0; }
int nvmlDeviceGetCount_v2(int *count) { *count = list_present((int[GPUS_MAX]){0}); return 0; }
int nvmlDeviceGetUUID(intptr_t gpu, char *uuid, unsigned size) { snprintf(uuid, size, UUID_FORMAT, (int)gpu); return 0; }

int nvmlDeviceGetHandleByIndex_v2(int index, intptr_t *gpu) {
    int present[GPUS_MAX];
    if (index >= list_present(present)) return NVML_INVALID_ARGUMENT;
    *gpu = present[index];
    return 0;
}

/* torch lists the processes on a GPU in its message about too little memory. */
int nvmlDeviceGetHandleByPciBusId_v2(const char *bus, intptr_t *gpu) { *gpu = visible[current]; return 0; }
int nvmlDeviceGetComputeRunningProcesses(intptr_t gpu, unsigned *count, void *processes) { *count = 0; return 0; }
int nvmlDeviceGetComputeRunningProcesses_v3(intptr_t gpu, unsigned *count, void *processes) { *count = 0; return 0; }

/* torch insists on finding these. */
int nvmlDeviceGetNvLinkRemoteDeviceType(void) { return NVML_INVALID_ARGUMENT; }
int nvmlDeviceGetNvLinkRemotePciInfo_v2(void) { return NVML_INVALID_ARGUMENT; }
int nvmlSystemGetCudaDriverVersion_v2(int *version) { return cudaDriverGetVersion(version); }
