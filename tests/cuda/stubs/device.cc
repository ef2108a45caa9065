/* Streams, events and memory on which the real NCCL library can run. It replaces parts of cuda.c.

   NCCL's kernels are the only work that takes time. One thread plays their part in the protocol with NCCL's proxy
   threads, so a transfer blocks its stream until the peer's bytes arrive or the communicator is aborted.
   libraries.py generates layout.h from the library's symbols and debug information. */
#include <dlfcn.h>
#include <link.h>
#include <sys/mman.h>
#include <unistd.h>

#include <atomic>
#include <condition_variable>
#include <cstdio>
#include <cstring>
#include <deque>
#include <functional>
#include <map>
#include <memory>
#include <mutex>
#include <string>
#include <thread>
#include <vector>

#include "cuda.h"
#include "layout.h"

#define API extern "C" int
#define OUTPUT(pointer, value) (*(pointer) = (value), 0)
using Lock = std::unique_lock<std::mutex>;
/* Makes as much progress as it can without blocking, and returns true once it is complete. */
using Operation = std::function<bool()>;

/* Tests access these variables through ctypes. */
extern "C" {
std::atomic<long> stub_nccl_device_bytes, stub_nccl_host_bytes;
}
/* With this variable, torch's GPU memory keeps what is copied or sent to it. Otherwise it reads as zeros. */
static const bool keeps_data = getenv("STUB_KEEPS_DATA");

/* -- Streams and events -- */

struct Stream {
  std::deque<Operation> queue;
  uint64_t completed = 0;
};
struct Position {
  Stream *stream = nullptr;
  uint64_t count = 0;
  bool is_reached() const { return !stream || stream->completed >= count; }
};
static auto &mutex = *new std::mutex;
static auto &has_changed = *new std::condition_variable;
static auto &streams = *new std::map<void *, Stream>;
static auto &events = *new std::map<void *, Position>;
static auto &busy = *new std::map<Stream *, bool>;
static bool has_moved_bytes;

static Position end_of(Stream &stream) { return {&stream, stream.completed + stream.queue.size()}; }

static bool advance(Stream &stream) {
  uint64_t before = stream.completed;
  for (; !stream.queue.empty() && stream.queue.front()(); stream.completed++) stream.queue.pop_front();
  return stream.completed != before;
}

static void run_device() {
  Lock lock(mutex);
  while (true) {
    has_changed.wait(lock, [] { return !busy.empty(); });
    bool has_completed = has_moved_bytes = false;
    for (auto each = busy.begin(); each != busy.end();) {
      has_completed |= advance(*each->first);
      each = each->first->queue.empty() ? busy.erase(each) : std::next(each);
    }
    if (has_completed) has_changed.notify_all();
    if (has_completed || has_moved_bytes) continue;
    lock.unlock();
    usleep(200);
    lock.lock();
  }
}

/* The caller holds the lock. */
static int enqueue(void *handle, Operation operation) {
  Stream &stream = streams[handle];
  stream.queue.push_back(std::move(operation));
  if (stream.queue.size() == 1 && advance(stream)) return 0;
  static std::once_flag started;
  std::call_once(started, [] { std::thread(run_device).detach(); });
  busy[&stream] = true;
  has_changed.notify_all();
  return 0;
}

static int wait_for(Lock &lock, Position position) {
  has_changed.wait(lock, [&] { return position.is_reached(); });
  return 0;
}

API cudaEventRecord(void *event, void *stream) { Lock lock(mutex); return OUTPUT(&events[event], end_of(streams[stream])); }
API cudaEventRecordWithFlags(void *event, void *stream) { return cudaEventRecord(event, stream); }
API cudaEventDestroy(void *event) { Lock lock(mutex); return events.erase(event), 0; }
API cudaEventQuery(void *event) { Lock lock(mutex); return events[event].is_reached() ? 0 : CUDA_ERROR_NOT_READY; }
API cudaEventSynchronize(void *event) { Lock lock(mutex); return wait_for(lock, events[event]); }
API cudaStreamQuery(void *stream) { Lock lock(mutex); return streams[stream].queue.empty() ? 0 : CUDA_ERROR_NOT_READY; }
API cudaStreamSynchronize(void *stream) { Lock lock(mutex); return wait_for(lock, end_of(streams[stream])); }

API cudaStreamWaitEvent(void *stream, void *event) {
  Lock lock(mutex);
  return enqueue(stream, [position = events[event]] { return position.is_reached(); });
}

API cudaDeviceSynchronize() {
  Lock lock(mutex);
  std::vector<Position> ends;
  for (auto &each : busy) ends.push_back(end_of(*each.first));
  for (Position end : ends) wait_for(lock, end);
  return 0;
}

API cudaStreamCreateWithPriority(size_t *stream);
API cudaStreamCreateWithFlags(size_t *stream) { return cudaStreamCreateWithPriority(stream); }
API cudaEventCreate(size_t *event) { return cudaStreamCreateWithPriority(event); }

/* -- Memory. NCCL calls the functions with the prefix nccl_ instead of those without it. -- */

static auto &sizes = *new std::map<void *, size_t>;

static int allocate(void **address, size_t bytes, std::atomic<long> &total) {
  *address = mmap(nullptr, bytes, PROT_READ | PROT_WRITE, MAP_PRIVATE | MAP_ANONYMOUS | MAP_NORESERVE, -1, 0);
  total += bytes;
  Lock lock(mutex);
  return OUTPUT(&sizes[*address], bytes);
}

static int release(void *address, std::atomic<long> &total) {
  Lock lock(mutex);
  if (!sizes.count(address)) return address ? CUDA_ERROR_INVALID_VALUE : 0;
  total -= sizes[address];
  munmap(address, sizes[address]);
  return sizes.erase(address), 0;
}

API nccl_cudaMalloc(void **address, size_t bytes) { return allocate(address, bytes, stub_nccl_device_bytes); }
API nccl_cudaHostAlloc(void **address, size_t bytes) { return allocate(address, bytes, stub_nccl_host_bytes); }
API nccl_cudaFree(void *address) { return cudaDeviceSynchronize(), release(address, stub_nccl_device_bytes); }
API nccl_cudaFreeHost(void *address) { return cudaDeviceSynchronize(), release(address, stub_nccl_host_bytes); }
API nccl_cuMemAddressReserve(void **address, size_t bytes) { return nccl_cudaMalloc(address, bytes); }
API nccl_cuMemAddressFree(void *address) { return release(address, stub_nccl_device_bytes); }
API nccl_cuMemCreate(size_t *handle) { return OUTPUT(handle, 1); }
API nccl_cuMemRelease() { return 0; }
API nccl_cudaHostGetDevicePointer(void **device, void *host) { return OUTPUT(device, host); }

API nccl_cuMemGetAddressRange(void **base, size_t *bytes, void *address) {
  Lock lock(mutex);
  auto block = std::prev(sizes.upper_bound(address));
  if (base) *base = block->first;
  return OUTPUT(bytes, block->second);
}

API nccl_cudaMemset(void *target, int value, size_t bytes) { return memset(target, value, bytes), 0; }
API nccl_cudaMemsetAsync(void *target, int value, size_t bytes) { return nccl_cudaMemset(target, value, bytes); }
API nccl_cudaMemcpy(void *target, void *source, size_t bytes) { return memmove(target, source, bytes), 0; }

enum { HOST_TO_DEVICE = 1, DEVICE_TO_HOST = 2, DEVICE_TO_DEVICE = 3 };

API nccl_cudaMemcpyAsync(void *target, void *source, size_t bytes, int kind) {
  return kind == DEVICE_TO_DEVICE && !keeps_data ? 0 : nccl_cudaMemcpy(target, source, bytes);
}

API cudaMemcpyAsync(void *target, void *source, size_t bytes, int kind, void *stream) {
  if (!keeps_data) return kind == DEVICE_TO_HOST && bytes <= 1 << 20 ? nccl_cudaMemset(target, 0, bytes) : 0;
  Lock lock(mutex);
  enqueue(stream, [=] { return memmove(target, source, bytes), true; });
  return kind == DEVICE_TO_DEVICE ? 0 : wait_for(lock, end_of(streams[stream]));
}

CUresult cuMemSetAccess(CUdeviceptr address, size_t bytes, const CUmemAccessDesc *, size_t) {
  if (keeps_data) mprotect((void *)address, bytes, PROT_READ | PROT_WRITE);
  return CUDA_SUCCESS;
}

/* -- NCCL's kernels -- */

template <class T> static volatile T &field(const volatile void *base, size_t offset) { return *(T *)((char *)base + offset); }
constexpr uint64_t SLOTS = 8;

static char *find_connection(char *channel, int peer, bool is_send, int index) {
  char *both = field<char **>(channel, ncclDevChannel_peers)[peer];
  return both + (is_send ? ncclDevChannelPeer_send : ncclDevChannelPeer_recv) + index * ncclConnInfo_SIZE;
}

/* Fill or empty the next `slots` slots of a connection, or return false if the other side is not ready. */
static bool try_slot(char *connection, bool is_send, char *data, size_t bytes, int slots = 1) {
  volatile uint64_t &step = field<uint64_t>(connection, ncclConnInfo_step);
  volatile uint64_t *head = field<uint64_t *>(connection, ncclConnInfo_head);
  volatile uint64_t *tail = field<uint64_t *>(connection, ncclConnInfo_tail);
  if ((is_send ? *head + SLOTS : *tail) < step + slots) return false;

  size_t offset = step % SLOTS * field<int>(connection, ncclConnInfo_stepSize);
  if (char *slot = field<char *>(connection, ncclConnInfo_connFifo)) {
    slot += step % SLOTS * ncclConnFifo_SIZE;
    if (field<int>(slot, ncclConnFifo_mode) == 1) offset = field<int>(slot, ncclConnFifo_offset);
    if (is_send) field<ssize_t>(slot, ncclConnFifo_size) = bytes;
  }
  char *buffer = field<char *>(connection, ncclConnInfo_buffs + 2 * sizeof(char *)) + offset;
  if (keeps_data && data) memcpy(is_send ? buffer : data, is_send ? data : buffer, bytes);
  __sync_synchronize();
  step = step + slots;
  *(is_send ? tail : head) = step;
  return has_moved_bytes = true;
}

/* One channel's share of a send or a receive. */
static Operation transfer(char *work, int rank, char *channel, int channel_id, bool is_send) {
#define SIDE(type, send, receive) field<type>(work, is_send ? ncclDevWorkP2p_##send : ncclDevWorkP2p_##receive)
  size_t shares = SIDE(uint8_t, nSendChannels, nRecvChannels), total = SIDE(size_t, sendBytes, recvBytes);
  size_t share = (channel_id - SIDE(uint8_t, channelBase, channelBase)) & (SIDE(uint8_t, nP2pChannels, nP2pChannels) - 1);
  if (share >= shares) return [] { return true; };
  size_t length = ((total + shares - 1) / shares + 4095) / 4096 * 4096;
  size_t next = std::min(share * length, total), end = std::min(next + length, total);
  char *data = SIDE(char *, sendAddr, recvAddr), *target = SIDE(char *, recvAddr, recvAddr);
  int peer = SIDE(int, sendRank, recvRank), code = SIDE(uint8_t, sendChunkSize_u32fp8, recvChunkSize_u32fp8);
  if (peer == rank) return [=] { return !keeps_data || (memmove(target + next, data + next, end - next), true); };

  size_t chunk = size_t(8 + code % 8) << (code / 8 - 1);
  char *connection = find_connection(channel, peer, is_send, 1);
  return [=]() mutable {
    while (try_slot(connection, is_send, data + next, std::min(chunk, end - next))) {
      if ((next += chunk) >= end) return true;
    }
    return false;
  };
}

/* A ring collective without its values. Between nodes, the proxy expects the messages of a float32 all-reduce. */
static Operation collective(char *work, char *comm, char *channel, int channel_id) {
  size_t ranks = field<int>(comm, ncclKernelComm_nRanks), messages = ranks - 1;
  if (field<int>(comm, ncclKernelComm_nNodes) > 1) {
    int third = channel_id == (uint8_t)work[0] ? 0 : channel_id == (uint8_t)work[1] ? 2 : 1;
    size_t bytes = 4 * field<size_t>(work, ncclDevWorkColl_cbd + 8 * third);
    size_t lap = ranks * 512 * (field<uint64_t>(work, ncclDevWorkColl_cbd + 24) >> 21 * third & 0x1fffff);
    messages *= 4 * ((bytes + lap - 1) / lap);
  }
  char *from = find_connection(channel, field<int>(channel, ncclDevChannel_ring + ncclRing_prev), false, 0);
  char *to = find_connection(channel, field<int>(channel, ncclDevChannel_ring + ncclRing_next), true, 0);
  return [=, done = size_t(0)]() mutable {
    while (done < 2 * messages && try_slot(done % 2 ? from : to, done % 2 == 0, nullptr, 16, 2)) done++;
    return done == 2 * messages;
  };
}

/* The stages of one channel run in order, and the operations of one stage run concurrently. */
using Stages = std::deque<std::vector<Operation>>;

static Stages read_channel(char *arguments, int batch_index, int channel_id) {
  char *comm = field<char *>(arguments, ncclDevKernelArgs_comm);
  char *channel = field<char *>(comm, ncclKernelComm_channels) + channel_id * ncclDevChannel_SIZE;
  bool is_inline = field<uint8_t>(arguments, ncclDevKernelArgs_workStorageType) == 0;
  char *storage = is_inline ? arguments : field<char *>(arguments, ncclDevKernelArgs_workBuf);
  uint32_t mask = is_inline ? ~0u : field<uint32_t>(arguments, ncclDevKernelArgs_workMask);
  Stages stages(1);
  for (int jump = 1; jump; batch_index += jump) {
    char *batch = arguments + ncclDevKernelArgs_SIZE + batch_index * ncclDevWorkBatch_SIZE;
    uint32_t flags = field<uint32_t>(batch, 0);
    bool is_transfer = BITS(flags, workType) == 0;
    for (int i = 0; i < 64; i++) {
      if (!(field<uint64_t>(batch, ncclDevWorkBatch_offsetBitset) >> i & 1)) continue;
      size_t offset = i * (is_transfer ? ncclDevWorkP2p_SIZE : ncclDevWorkColl_SIZE);
      char *work = storage + ((field<uint32_t>(batch, ncclDevWorkBatch_offsetBase) + offset) & mask);
      if (!is_transfer) stages.push_back({collective(work, comm, channel, channel_id)});
      for (int is_send = 0; is_transfer && is_send < 2; is_send++)
        stages.back().push_back(transfer(work, field<int>(comm, ncclKernelComm_rank), channel, channel_id, is_send));
    }
    if (!BITS(flags, nextExtends)) stages.emplace_back();
    jump = BITS(flags, nextJump);
  }
  return stages;
}

API nccl_cuLaunchKernelEx(CUlaunchConfig *config, void *, void **, char **extra) {
  char *arguments = extra[1];
  std::vector<Stages> channels;
  for (int id = 0; id < 64; id++) {
    if (field<uint64_t>(arguments, ncclDevKernelArgs_channelMask) >> id & 1) channels.push_back(read_channel(arguments, channels.size(), id));
  }
  volatile uint32_t *is_aborted = field<uint32_t *>(field<char *>(arguments, ncclDevKernelArgs_comm), ncclKernelComm_abortFlag);

  Lock lock(mutex);
  for (CUlaunchAttribute *each = config->attrs; each < config->attrs + config->numAttrs; each++) {
    if (each->id == CU_LAUNCH_ATTRIBUTE_LAUNCH_COMPLETION_EVENT) events[each->value.launchCompletionEvent.event] = end_of(streams[config->hStream]);
  }
  return enqueue(config->hStream, [=]() mutable {
    if (*is_aborted) return true;
    std::erase_if(channels, [](Stages &stages) {
      while (!stages.empty() && (std::erase_if(stages[0], [](Operation &each) { return each(); }), stages[0].empty())) stages.pop_front();
      return stages.empty();
    });
    return channels.empty();
  });
}

/* -- The description of the node -- */

API nccl_cuDeviceGet(int *device, int index) { return OUTPUT(device, index); }
API nccl_cuDeviceGetUuid(CUuuid *uuid, int device) { return memset(uuid, device + 1, sizeof *uuid), 0; }
API nccl_cuDeviceGetAttribute(int *value, int name) { return OUTPUT(value, name == CU_DEVICE_ATTRIBUTE_VIRTUAL_MEMORY_MANAGEMENT_SUPPORTED); }
API nccl_cudaDeviceCanAccessPeer(int *can) { return OUTPUT(can, 0); }
API nccl_cudaGetFuncBySymbol(void **function, void *symbol) { return OUTPUT(function, symbol); }
API cudaDeviceGetPCIBusId(char *id, int size, int device) { return snprintf(id, size, "0000:a%d:00.0", device), 0; }
API nvmlDeviceGetHandleByIndex(int index, long *device) { return OUTPUT(device, index + 1); }
API nvmlDeviceGetHandleByPciBusId(char *id, long *device) { return OUTPUT(device, strchr(id, ':')[2] - '0' + 1); }
API nvmlDeviceGetCudaComputeCapability(long, int *major, int *minor) { return *major = 9, OUTPUT(minor, 0); }
API nvmlDeviceGetP2PStatus(long, long, int, int *status) { return OUTPUT(status, 0); }
API nvmlDeviceGetPciInfo(long, void *info) { return memset(info, 0, 36), 0; }
API nvmlDeviceGetPciInfo_v3(long device, void *info) { return nvmlDeviceGetPciInfo(device, info); }
API nvmlDeviceGetCurrPcieLinkGeneration(long, int *generation) { return OUTPUT(generation, 5); }
API nvmlDeviceGetCurrPcieLinkWidth(long, int *lanes) { return OUTPUT(lanes, 16); }
extern "C" const char *nvmlErrorString() { return "stub error"; }

/* -- NCCL contains its own copy of the CUDA runtime, so LD_PRELOAD does not reach it. -- */

static int succeed() { return 0; }

static void *find_stub(const char *name) {
  static void *stubs = dlopen("libcuda.so.1", RTLD_NOW | RTLD_NOLOAD);
  void *function = dlsym(stubs, (std::string("nccl_") + name).c_str());
  if (!function) function = dlsym(stubs, name);
  return function ? function : (void *)succeed;
}

API nccl_cudaGetDriverEntryPointByVersion(const char *name, void **function, int, long, int *status) {
  if (status) *status = 0;
  return OUTPUT(function, find_stub(name));
}

/* In this process's memory, start each function of that copy with a jump to its stub. */
static void redirect_runtime() {
  link_map *library;
  dlinfo(dlopen("libnccl.so.2", RTLD_NOW | RTLD_NOLOAD), RTLD_DI_LINKMAP, &library);
  for (auto [name, offset] : RUNTIME_FUNCTIONS) {
    size_t start = library->l_addr + offset;
    void *stub = find_stub(name);
    if (mprotect((void *)(start & ~4095ul), 8192, PROT_READ | PROT_WRITE | PROT_EXEC)) abort();
    memcpy((void *)start, "\xff\x25\0\0\0\0", 6);
    memcpy((void *)(start + 6), &stub, 8);
  }
}

static thread_local int current_device;
API cudaSetDevice(int device) { return OUTPUT(&current_device, device); }

/* torch calls this before it uses NCCL. */
API cudaGetDevice(int *device) {
  static std::once_flag redirected;
  std::call_once(redirected, redirect_runtime);
  return OUTPUT(device, current_device);
}

/* torch and NCCL poll with this call, which would starve the other ranks on a small machine. */
API sched_yield() noexcept { return usleep(300); }
