// The CUDA runtime, in host memory. Preload it under a CUDA build of PyTorch.
//
// Work runs at once on the calling thread, so nothing races. But each stream has a clock that says when a GPU would be
// done with it, so events complete late, and waits take time. All devices of a process share one memory.
#include "runtime.h"

#include <dlfcn.h>
#include <sys/mman.h>
#include <unistd.h>

#include <algorithm>
#include <chrono>
#include <cstdio>
#include <cstdlib>
#include <cstring>
#include <map>
#include <mutex>
#include <set>
#include <thread>
#include <utility>
#include <vector>

using fake_gpu::Work;

namespace {

using Lock = std::lock_guard<std::recursive_mutex>;

constexpr int CUDA_VERSION = 13000;
constexpr size_t PAGE_BYTES = 4096;
constexpr double GIB = 1 << 30;

double setting(const char* name, double otherwise) {
  const char* text = getenv(name);
  return text ? atof(text) : otherwise;
}

size_t capacity_bytes() { return setting("FAKE_GPU_GIB", 80) * GIB; }

// Time from the end of a stream's work until its event completes.
double event_lag_s() { return setting("FAKE_GPU_LAG_MS", 1) / 1000; }

// Time for which a graph's replay keeps its stream busy, so that the host runs ahead.
double replay_s() { return setting("FAKE_GPU_GRAPH_MS", 0) / 1000; }

double now_s() { return std::chrono::duration<double>(std::chrono::steady_clock::now().time_since_epoch()).count(); }

// Allocations of one kind, by their first address.
class Ranges {
 public:
  void add(void* start, size_t size_bytes) {
    sizes_[static_cast<const char*>(start)] = size_bytes;
    total_bytes_ += size_bytes;
  }

  // Return the size of the removed range, or 0 if none starts at this address.
  size_t remove(void* start) {
    auto node = sizes_.extract(static_cast<const char*>(start));
    size_t size_bytes = node ? node.mapped() : 0;
    total_bytes_ -= size_bytes;
    return size_bytes;
  }

  bool contains(const void* address) const {
    auto* byte = static_cast<const char*>(address);
    auto next = sizes_.upper_bound(byte);
    if (next == sizes_.begin()) return false;
    auto [start, size_bytes] = *std::prev(next);
    return byte < start + size_bytes;
  }

  size_t total_bytes() const { return total_bytes_; }

 private:
  std::map<const char*, size_t> sizes_;
  size_t total_bytes_ = 0;
};

struct Graph {
  std::vector<Work> work;
  // A capture also runs its work, because shapes may depend on values. That counts as the first replay.
  bool has_run_ahead = true;
};

struct Capture {
  Graph* graph = nullptr;  // Null while no stream captures.
  unsigned long long id = 0;
  std::set<cudaStream_t> streams;
  cudaStreamCaptureMode mode = cudaStreamCaptureModeGlobal;
  std::thread::id thread;
  bool is_invalid = false;
};

struct Event {
  double recorded_s = 0;  // Time at which its stream reaches it.
  double ready_s = 0;
  bool is_captured = false;
};

struct Gpu {
  std::recursive_mutex mutex;
  Ranges device_memory;
  Ranges pinned_memory;
  std::map<cudaStream_t, double> busy_until_s;
  Capture capture;
};

// It is never destroyed, because PyTorch frees memory in its own static destructors.
Gpu& gpu() {
  static auto* instance = new Gpu;
  return *instance;
}

thread_local int current_device = 0;
thread_local long wait_count = 0;
thread_local cudaStreamCaptureMode thread_mode = cudaStreamCaptureModeGlobal;
thread_local cudaError_t last_error = cudaSuccess;

cudaError_t fail(cudaError_t error) {
  last_error = error;
  return error;
}

Event& event_of(cudaEvent_t handle) { return *reinterpret_cast<Event*>(handle); }

double idle_at_s(cudaStream_t stream) {
  Lock lock(gpu().mutex);
  return std::max(gpu().busy_until_s[stream], now_s());
}

// CUDA forbids waits and queries during a capture: on its own thread, and in the global mode on all threads.
cudaError_t check_no_capture() {
  Lock lock(gpu().mutex);
  Capture& capture = gpu().capture;
  bool is_relaxed = thread_mode == cudaStreamCaptureModeRelaxed || capture.mode == cudaStreamCaptureModeRelaxed;
  bool is_global = thread_mode == cudaStreamCaptureModeGlobal && capture.mode == cudaStreamCaptureModeGlobal;
  bool is_own = capture.thread == std::this_thread::get_id();
  if (!capture.graph || is_relaxed || !(is_global || is_own)) return cudaSuccess;
  capture.is_invalid = true;
  return fail(cudaErrorStreamCaptureUnsupported);
}

cudaError_t wait_until(double time_s) {
  wait_count++;
  double left_s = time_s - now_s();
  if (left_s > 0) usleep(1e6 * left_s);
  return check_no_capture();
}

}  // namespace

namespace fake_gpu {

bool is_pinned(const void* address) {
  Lock lock(gpu().mutex);
  return gpu().pinned_memory.contains(address);
}

bool is_capturing(cudaStream_t stream) {
  Lock lock(gpu().mutex);
  return gpu().capture.streams.contains(stream);
}

void record(cudaStream_t stream, Work work) {
  Lock lock(gpu().mutex);
  if (is_capturing(stream)) gpu().capture.graph->work.push_back(std::move(work));
}

void submit(cudaStream_t stream, Work work) {
  work();
  record(stream, std::move(work));
}

}  // namespace fake_gpu

extern "C" {

// ---------------------------------------------------------------- counters for tests

long fake_gpu_waits() { return wait_count; }

long fake_gpu_pinned_bytes() {
  Lock lock(gpu().mutex);
  return gpu().pinned_memory.total_bytes();
}

// ---------------------------------------------------------------- devices

cudaError_t cudaGetDeviceCount(int* count) {
  const char* visible = getenv("CUDA_VISIBLE_DEVICES");
  if (!visible || !*visible) {
    *count = 0;
    return cudaErrorNoDevice;
  }
  *count = 1 + std::count(visible, visible + strlen(visible), ',');
  return cudaSuccess;
}

cudaError_t cudaGetDevice(int* device) {
  *device = current_device;
  return cudaSuccess;
}

cudaError_t cudaSetDevice(int device) {
  int count;
  cudaGetDeviceCount(&count);
  if (device >= count) return fail(cudaErrorInvalidDevice);
  current_device = device;
  return cudaSuccess;
}

cudaError_t cudaGetDeviceProperties(cudaDeviceProp* properties, int device) {
  *properties = {};
  strcpy(properties->name, "NVIDIA A100 (stand-in)");
  properties->major = 8;
  properties->totalGlobalMem = capacity_bytes();
  properties->multiProcessorCount = 108;
  properties->warpSize = 32;
  properties->pciBusID = device;
  properties->maxThreadsPerBlock = 1024;
  properties->maxThreadsPerMultiProcessor = 2048;
  std::ranges::fill(properties->maxGridSize, 1024);
  std::ranges::fill(properties->maxThreadsDim, 1024);
  return cudaSuccess;
}

cudaError_t cudaDeviceGetAttribute(int* value, cudaDeviceAttr, int) {
  *value = 1;
  return cudaSuccess;
}

cudaError_t cudaDeviceGetPCIBusId(char* id, int size_bytes, int device) {
  snprintf(id, size_bytes, "0000:%02x:00.0", device);
  return cudaSuccess;
}

cudaError_t cudaDeviceCanAccessPeer(int* can_access, int, int) {
  *can_access = 0;
  return cudaSuccess;
}

cudaError_t cudaDriverGetVersion(int* version) {
  *version = CUDA_VERSION;
  return cudaSuccess;
}

cudaError_t cudaRuntimeGetVersion(int* version) { return cudaDriverGetVersion(version); }

cudaError_t cudaPeekAtLastError() { return last_error; }

cudaError_t cudaGetLastError() { return std::exchange(last_error, cudaSuccess); }

// ---------------------------------------------------------------- the driver, and the registry of kernels

cudaError_t cudaGetDriverEntryPointByVersion(const char* name, void** function, unsigned, unsigned long long,
                                             cudaDriverEntryPointQueryResult* result) {
  *function = dlsym(RTLD_DEFAULT, name);
  if (result) *result = *function ? cudaDriverEntryPointSuccess : cudaDriverEntryPointSymbolNotFound;
  return cudaSuccess;
}

int cuInit(unsigned) { return 0; }

int cuDevicePrimaryCtxGetState(int, unsigned* flags, int* is_active) {
  *flags = 0;
  *is_active = 1;
  return 0;
}

int cuCtxGetCurrent(void** context) {
  *context = &gpu();
  return 0;
}

int cuThreadExchangeStreamCaptureMode(cudaStreamCaptureMode* mode) {
  std::swap(*mode, thread_mode);
  return 0;
}

void** __cudaRegisterFatBinary(void*) {
  static void* handle;
  return &handle;
}

void __cudaRegisterFatBinaryEnd() {}
void __cudaUnregisterFatBinary() {}
void __cudaRegisterFunction() {}
void __cudaRegisterVar() {}

// Every launch of a real kernel begins here. It must fail loudly, because it would compute nothing.
unsigned __cudaPushCallConfiguration() { return fail(cudaErrorNoKernelImageForDevice); }

// ---------------------------------------------------------------- memory

cudaError_t cudaMalloc(void** address, size_t size_bytes) {
  Lock lock(gpu().mutex);
  if (gpu().device_memory.total_bytes() + size_bytes > capacity_bytes()) return fail(cudaErrorMemoryAllocation);
  // Pages that are never written cost nothing, so a test can fill 80 GiB.
  *address = mmap(nullptr, size_bytes, PROT_READ | PROT_WRITE, MAP_PRIVATE | MAP_ANONYMOUS | MAP_NORESERVE, -1, 0);
  if (*address == MAP_FAILED) return fail(cudaErrorMemoryAllocation);
  gpu().device_memory.add(*address, size_bytes);
  return cudaSuccess;
}

cudaError_t cudaFree(void* address) {
  if (!address) return cudaSuccess;
  Lock lock(gpu().mutex);
  size_t size_bytes = gpu().device_memory.remove(address);
  munmap(address, size_bytes);
  return wait_until(now_s());
}

cudaError_t cudaMemGetInfo(size_t* free_bytes, size_t* total_bytes) {
  Lock lock(gpu().mutex);
  *total_bytes = capacity_bytes();
  *free_bytes = *total_bytes - gpu().device_memory.total_bytes();
  return cudaSuccess;
}

cudaError_t cudaHostRegister(void* address, size_t size_bytes, unsigned) {
  Lock lock(gpu().mutex);
  if (fake_gpu::is_pinned(address)) return fail(cudaErrorHostMemoryAlreadyRegistered);
  gpu().pinned_memory.add(address, size_bytes);
  return cudaSuccess;
}

cudaError_t cudaHostUnregister(void* address) {
  Lock lock(gpu().mutex);
  size_t size_bytes = gpu().pinned_memory.remove(address);
  return size_bytes ? cudaSuccess : fail(cudaErrorHostMemoryNotRegistered);
}

cudaError_t cudaHostAlloc(void** address, size_t size_bytes, unsigned flags) {
  if (posix_memalign(address, PAGE_BYTES, size_bytes)) return fail(cudaErrorMemoryAllocation);
  return cudaHostRegister(*address, size_bytes, flags);
}

cudaError_t cudaFreeHost(void* address) {
  cudaHostUnregister(address);
  free(address);
  return cudaSuccess;
}

cudaError_t cudaPointerGetAttributes(cudaPointerAttributes* attributes, const void* address) {
  Lock lock(gpu().mutex);
  *attributes = {};
  attributes->device = current_device;
  if (gpu().pinned_memory.contains(address)) attributes->type = cudaMemoryTypeHost;
  if (gpu().device_memory.contains(address)) attributes->type = cudaMemoryTypeDevice;
  return cudaSuccess;
}

cudaError_t cudaMemcpyAsync(void* target, const void* source, size_t size_bytes, cudaMemcpyKind, cudaStream_t stream) {
  fake_gpu::submit(stream, [=] { memmove(target, source, size_bytes); });
  return cudaSuccess;
}

cudaError_t cudaMemcpy(void* target, const void* source, size_t size_bytes, cudaMemcpyKind) {
  memmove(target, source, size_bytes);
  return wait_until(now_s());
}

cudaError_t cudaMemsetAsync(void* target, int value, size_t size_bytes, cudaStream_t stream) {
  fake_gpu::submit(stream, [=] { memset(target, value, size_bytes); });
  return cudaSuccess;
}

// ---------------------------------------------------------------- streams

cudaError_t cudaDeviceGetStreamPriorityRange(int* lowest, int* highest) {
  *lowest = 0;
  *highest = -5;
  return cudaSuccess;
}

cudaError_t cudaStreamCreateWithFlags(cudaStream_t* stream, unsigned) {
  *stream = static_cast<cudaStream_t>(malloc(64));  // Only its address matters.
  return cudaSuccess;
}

cudaError_t cudaStreamCreateWithPriority(cudaStream_t* stream, unsigned flags, int) {
  return cudaStreamCreateWithFlags(stream, flags);
}

int cuStreamCreate(cudaStream_t* stream, unsigned flags) { return cudaStreamCreateWithFlags(stream, flags); }

cudaError_t cudaStreamGetPriority(cudaStream_t, int* priority) {
  *priority = 0;
  return cudaSuccess;
}

cudaError_t cudaStreamDestroy(cudaStream_t) { return cudaSuccess; }

cudaError_t cudaStreamQuery(cudaStream_t) { return cudaSuccess; }

cudaError_t cudaStreamSynchronize(cudaStream_t stream) { return wait_until(idle_at_s(stream)); }

cudaError_t cudaProfilerStart() { return cudaSuccess; }

cudaError_t cudaProfilerStop() { return cudaSuccess; }

cudaError_t cudaDeviceSynchronize() {
  double idle_s = 0;
  {
    Lock lock(gpu().mutex);
    for (auto [stream, until_s] : gpu().busy_until_s) idle_s = std::max(idle_s, until_s);
  }
  return wait_until(idle_s);
}

cudaError_t cudaStreamWaitEvent(cudaStream_t stream, cudaEvent_t handle, unsigned) {
  Lock lock(gpu().mutex);
  Event& event = event_of(handle);
  if (gpu().capture.graph && event.is_captured) gpu().capture.streams.insert(stream);
  gpu().busy_until_s[stream] = std::max(idle_at_s(stream), event.recorded_s);
  return cudaSuccess;
}

// ---------------------------------------------------------------- events

cudaError_t cudaEventCreateWithFlags(cudaEvent_t* handle, unsigned) {
  *handle = reinterpret_cast<cudaEvent_t>(new Event);
  return cudaSuccess;
}

cudaError_t cudaEventDestroy(cudaEvent_t handle) {
  delete &event_of(handle);
  return cudaSuccess;
}

cudaError_t cudaEventRecord(cudaEvent_t handle, cudaStream_t stream) {
  Event& event = event_of(handle);
  event.recorded_s = idle_at_s(stream);
  event.ready_s = event.recorded_s + event_lag_s();
  event.is_captured = fake_gpu::is_capturing(stream);
  return cudaSuccess;
}

cudaError_t cudaEventRecordWithFlags(cudaEvent_t handle, cudaStream_t stream, unsigned) {
  return cudaEventRecord(handle, stream);
}

cudaError_t cudaEventQuery(cudaEvent_t handle) {
  cudaError_t error = check_no_capture();
  if (error != cudaSuccess) return error;
  return now_s() < event_of(handle).ready_s ? cudaErrorNotReady : cudaSuccess;
}

cudaError_t cudaEventSynchronize(cudaEvent_t handle) {
  cudaError_t status = cudaEventQuery(handle);
  return status == cudaErrorNotReady ? wait_until(event_of(handle).ready_s) : status;
}

cudaError_t cudaEventElapsedTime(float* elapsed_ms, cudaEvent_t start, cudaEvent_t end) {
  *elapsed_ms = 1000 * (event_of(end).ready_s - event_of(start).ready_s);
  return cudaSuccess;
}

// ---------------------------------------------------------------- graphs

cudaError_t cudaThreadExchangeStreamCaptureMode(cudaStreamCaptureMode* mode) {
  cuThreadExchangeStreamCaptureMode(mode);
  return cudaSuccess;
}

cudaError_t cudaStreamBeginCapture(cudaStream_t stream, cudaStreamCaptureMode mode) {
  Lock lock(gpu().mutex);
  gpu().capture = Capture{
      .graph = new Graph,
      .id = gpu().capture.id + 1,
      .streams = {stream},
      .mode = mode,
      .thread = std::this_thread::get_id(),
  };
  return cudaSuccess;
}

cudaError_t cudaStreamEndCapture(cudaStream_t, cudaGraph_t* graph) {
  Lock lock(gpu().mutex);
  Capture& capture = gpu().capture;
  *graph = reinterpret_cast<cudaGraph_t>(capture.graph);
  capture.graph = nullptr;
  capture.streams.clear();
  return capture.is_invalid ? fail(cudaErrorStreamCaptureInvalidated) : cudaSuccess;
}

cudaError_t cudaStreamIsCapturing(cudaStream_t stream, cudaStreamCaptureStatus* status) {
  *status = fake_gpu::is_capturing(stream) ? cudaStreamCaptureStatusActive : cudaStreamCaptureStatusNone;
  return cudaSuccess;
}

cudaError_t cudaStreamGetCaptureInfo(cudaStream_t stream, cudaStreamCaptureStatus* status, unsigned long long* id,
                                     cudaGraph_t* graph, const cudaGraphNode_t**, const cudaGraphEdgeData**,
                                     size_t* dependency_count) {
  if (id) *id = gpu().capture.id;
  if (graph) *graph = reinterpret_cast<cudaGraph_t>(gpu().capture.graph);
  if (dependency_count) *dependency_count = 0;
  return cudaStreamIsCapturing(stream, status);
}

cudaError_t cudaGraphGetNodes(cudaGraph_t graph, cudaGraphNode_t*, size_t* count) {
  *count = reinterpret_cast<Graph*>(graph)->work.size();
  return cudaSuccess;
}

cudaError_t cudaGraphInstantiateWithFlags(cudaGraphExec_t* executable, cudaGraph_t graph, unsigned long long) {
  *executable = reinterpret_cast<cudaGraphExec_t>(graph);
  return cudaSuccess;
}

// Graphs are never freed here, and so neither are the objects that they retain.
cudaError_t cudaUserObjectCreate(cudaUserObject_t* object, void* address, cudaHostFn_t, unsigned, unsigned) {
  *object = static_cast<cudaUserObject_t>(address);
  return cudaSuccess;
}

cudaError_t cudaGraphRetainUserObject(cudaGraph_t, cudaUserObject_t, unsigned, unsigned) { return cudaSuccess; }

cudaError_t cudaGraphDestroy(cudaGraph_t) { return cudaSuccess; }

cudaError_t cudaGraphExecDestroy(cudaGraphExec_t) { return cudaSuccess; }

cudaError_t cudaGraphLaunch(cudaGraphExec_t executable, cudaStream_t stream) {
  auto* graph = reinterpret_cast<Graph*>(executable);
  if (!graph->has_run_ahead) {
    for (Work& work : graph->work) work();
  }
  graph->has_run_ahead = false;
  Lock lock(gpu().mutex);
  gpu().busy_until_s[stream] = idle_at_s(stream) + replay_s();
  return cudaSuccess;
}

}  // extern "C"
