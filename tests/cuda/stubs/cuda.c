/* A CUDA runtime, driver and cuBLAS that describe an H100 and compute nothing. All work completes immediately.

   Only functions with outputs are defined here, without their unused trailing parameters. libraries.py generates the
   others, which return success. */
#define _GNU_SOURCE
#include <dlfcn.h>
#include <driver_types.h>
#include <fcntl.h>
#include <stdatomic.h>
#include <stdlib.h>
#include <string.h>
#include <sys/mman.h>

#define MIB (1UL << 20)
#define PAGE_BYTES (2 * MIB)
#define CAPACITY_BYTES (81081 * MIB)
/* The memory that real libraries would use, as in GPU_LIBRARY_BYTES. */
#define LIBRARY_BYTES (3072 * MIB)
#define CUDA_VERSION 13020
#define MAX_BLOCKS 65536

/* Store a function's only output, and evaluate to success. */
#define OUTPUT(pointer, value) (*(pointer) = (value), cudaSuccess)

/* -- Devices -- */

static _Thread_local int current_device;
static void *placeholder[8];
static const struct cudaDeviceProp H100 = {
    .name = "NVIDIA H100 80GB HBM3",
    .totalGlobalMem = CAPACITY_BYTES,
    .major = 9,
    .multiProcessorCount = 132,
    .warpSize = 32,
    .maxThreadsPerBlock = 1024,
    .maxThreadsPerMultiProcessor = 2048,
    .maxBlocksPerMultiProcessor = 32,
    .maxThreadsDim = {1024, 1024, 64},
    .maxGridSize = {2147483647, 65535, 65535},
    .sharedMemPerBlock = 49152,
    .sharedMemPerBlockOptin = 232448,
    .sharedMemPerMultiprocessor = 233472,
    .regsPerBlock = 65536,
    .regsPerMultiprocessor = 65536,
    .l2CacheSize = 50 * MIB,
};

int cudaGetDeviceCount(int *count) {
  const char *visible = getenv("CUDA_VISIBLE_DEVICES");
  if (!visible) return OUTPUT(count, 8);
  *count = *visible ? 1 : 0;
  for (; *visible; visible++) {
    if (*visible == ',') ++*count;
  }
  return cudaSuccess;
}

int cudaDeviceGetAttribute(int *value, enum cudaDeviceAttr attribute) {
  switch (attribute) {
    case cudaDevAttrComputeCapabilityMajor: return OUTPUT(value, H100.major);
    case cudaDevAttrComputeCapabilityMinor: return OUTPUT(value, H100.minor);
    case cudaDevAttrMultiProcessorCount: return OUTPUT(value, H100.multiProcessorCount);
    case cudaDevAttrMaxSharedMemoryPerBlock: return OUTPUT(value, H100.sharedMemPerBlock);
    case cudaDevAttrMaxSharedMemoryPerBlockOptin: return OUTPUT(value, H100.sharedMemPerBlockOptin);
    case cudaDevAttrMaxSharedMemoryPerMultiprocessor: return OUTPUT(value, H100.sharedMemPerMultiprocessor);
    case cudaDevAttrMaxGridDimX: return OUTPUT(value, H100.maxGridSize[0]);
    case cudaDevAttrWarpSize: return OUTPUT(value, H100.warpSize);
    default: return OUTPUT(value, H100.maxThreadsPerBlock);
  }
}

int nvmlDeviceGetCount_v2(int *count) { return OUTPUT(count, 8); }
int cudaGetDevice(int *device) { return OUTPUT(device, current_device); }
int cudaSetDevice(int device) { return OUTPUT(&current_device, device); }
int cudaGetDeviceProperties(struct cudaDeviceProp *properties) { return OUTPUT(properties, H100); }
int cudaDriverGetVersion(int *version) { return OUTPUT(version, CUDA_VERSION); }
int cuDriverGetVersion(int *version) { return OUTPUT(version, CUDA_VERSION); }
int cudaRuntimeGetVersion(int *version) { return OUTPUT(version, CUDA_VERSION); }
int cuCtxGetCurrent(void **context) { return OUTPUT(context, placeholder); }
int cuDevicePrimaryCtxGetState(int device, int *flags, int *is_active) { return OUTPUT(is_active, 1); }
const char *cudaGetErrorString(void) { return "stub error"; }
const char *cudaGetErrorName(void) { return "stub error"; }

static int succeed(void) { return cudaSuccess; }

int cudaGetDriverEntryPointByVersion(const char *name, void **function, int version, long flags, int *status) {
  void *defined = dlsym(RTLD_DEFAULT, name);
  if (status) *status = cudaDriverEntryPointSuccess;
  return OUTPUT(function, defined ? defined : (void *)succeed);
}

/* -- Memory. Device memory is inaccessible address space, so a host access crashes as it would with a GPU. -- */

static atomic_size_t used_bytes = LIBRARY_BYTES;
static struct { char *start, *end; enum cudaMemoryType type; } blocks[MAX_BLOCKS];
static atomic_int block_count;

static void *reserve(size_t bytes, int access) {
  void *start = mmap(NULL, bytes + PAGE_BYTES, access, MAP_PRIVATE | MAP_ANONYMOUS | MAP_NORESERVE, -1, 0);
  if (start == MAP_FAILED) abort();
  return (void *)(((size_t)start + PAGE_BYTES - 1) / PAGE_BYTES * PAGE_BYTES);
}

/* Reserve memory whose type cudaPointerGetAttributes reports. */
static char *reserve_block(size_t bytes, int access, enum cudaMemoryType type) {
  int index = block_count++;
  if (index >= MAX_BLOCKS) abort();
  char *start = reserve(bytes, access);
  blocks[index].type = type;
  blocks[index].start = start;
  blocks[index].end = start + bytes;
  return start;
}

int cudaMalloc(void **address, size_t bytes) { return OUTPUT(address, reserve(bytes, PROT_NONE)); }
int cuMemExportToShareableHandle(int *descriptor) { return OUTPUT(descriptor, open("/dev/null", O_RDONLY)); }
int cuMemImportFromShareableHandle(size_t *handle) { return OUTPUT(handle, 0); }
int cuMemGetAllocationGranularity(size_t *bytes) { return OUTPUT(bytes, PAGE_BYTES); }

int cuMemAddressReserve(char **address, size_t bytes) {
  return OUTPUT(address, reserve_block(bytes, PROT_NONE, cudaMemoryTypeDevice));
}

/* Only expandable segments, which the kit enables, count toward the capacity. A handle is the size of its memory. */
int cuMemCreate(size_t *handle, size_t bytes) {
  if (used_bytes + bytes > CAPACITY_BYTES) return cudaErrorMemoryAllocation;
  used_bytes += bytes;
  return OUTPUT(handle, bytes);
}

int cuMemRelease(size_t handle) {
  used_bytes -= handle;
  return cudaSuccess;
}

int cudaMemGetInfo(size_t *free_bytes, size_t *total_bytes) {
  *free_bytes = CAPACITY_BYTES - used_bytes;
  *total_bytes = CAPACITY_BYTES;
  return cudaSuccess;
}

int cudaHostAlloc(char **address, size_t bytes) {
  return OUTPUT(address, reserve_block(bytes, PROT_READ | PROT_WRITE, cudaMemoryTypeHost));
}

int cudaPointerGetAttributes(struct cudaPointerAttributes *attributes, char *address) {
  attributes->type = cudaMemoryTypeUnregistered;
  attributes->device = current_device;
  for (int i = 0; i < block_count; i++) {
    if (blocks[i].start <= address && address < blocks[i].end) attributes->type = blocks[i].type;
  }
  return cudaSuccess;
}

/* The device reads as zeros. Large copies are skipped, so that their targets use no physical memory. */
int cudaMemcpyAsync(void *target, void *source, size_t bytes, enum cudaMemcpyKind kind) {
  if (kind == cudaMemcpyDeviceToHost && bytes <= MIB) memset(target, 0, bytes);
  return cudaSuccess;
}

/* -- Streams and events -- */

/* Handles must look like aligned addresses, because torch encodes its own stream IDs in the low bits. */
static size_t new_handle(void) {
  static atomic_size_t count;
  return 4096 * ++count;
}

int cudaStreamCreateWithPriority(size_t *stream) { return OUTPUT(stream, new_handle()); }
int cudaEventCreateWithFlags(size_t *event) { return OUTPUT(event, new_handle()); }
int cudaEventElapsedTime(float *milliseconds) { return OUTPUT(milliseconds, 1); }
int cudaStreamIsCapturing(void *stream, int *status) { return OUTPUT(status, cudaStreamCaptureStatusNone); }
int cudaStreamGetCaptureInfo(void *stream, int *status) { return OUTPUT(status, cudaStreamCaptureStatusNone); }

int cudaDeviceGetStreamPriorityRange(int *lowest, int *highest) {
  *lowest = 0;
  *highest = -5;
  return cudaSuccess;
}

/* -- Kernels -- */

void **__cudaRegisterFatBinary(void) { return placeholder; }
int cudaOccupancyMaxActiveBlocksPerMultiprocessor(int *blocks) { return OUTPUT(blocks, 2); }
int cudaOccupancyMaxActiveBlocksPerMultiprocessorWithFlags(int *blocks) { return OUTPUT(blocks, 2); }
int cublasCreate_v2(size_t *handle) { return OUTPUT(handle, new_handle()); }

int cudaFuncGetAttributes(struct cudaFuncAttributes *attributes) {
  attributes->ptxVersion = attributes->binaryVersion = 90;
  attributes->maxThreadsPerBlock = H100.maxThreadsPerBlock;
  attributes->numRegs = 32;
  attributes->sharedSizeBytes = 0;
  return cudaSuccess;
}

int cublasLtMatmulAlgoGetHeuristic(void *handle, void *operation, void *a, void *b, void *c, void *d, void *preference,
                                   int requested, void *results, int *found) {
  return OUTPUT(found, 1);
}
