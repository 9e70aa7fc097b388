// Two cards whose memory is the host's. device.h says what they do not imitate.

#include <cuda_runtime_api.h>
#include <dlfcn.h>
#include <fcntl.h>
#include <sys/file.h>
#include <sys/mman.h>
#include <unistd.h>

#include <atomic>
#include <condition_variable>
#include <cstring>
#include <mutex>
#include <queue>
#include <thread>
#include <vector>

#include "device.h"

// cudaEvent_t and cudaGraph_t point to these.
struct CUevent_st {
  std::atomic<long> tasks_before{0};
};
struct CUgraph_st {
  std::vector<Task> tasks;
};

namespace {

constexpr int CARDS = 2;
constexpr size_t MEMORY = size_t{2} << 30;

std::atomic<cudaError_t> card_error{cudaSuccess};  // as on a GPU, it stays until the process ends
thread_local int current_card = 0;
cudaGraph_t capture = nullptr;

class Queue {
 public:
  void add(Task task) {
    std::lock_guard held(mutex_);
    if (added_++ == 0) std::thread(&Queue::run, this).detach();  // not before: torch may be imported before a fork
    tasks_.push(std::move(task));
    has_tasks_.notify_one();
  }

  long added() const { return added_; }

  cudaError_t query(long count) const {
    if (card_error != cudaSuccess) return card_error;
    return completed_ >= count ? cudaSuccess : cudaErrorNotReady;
  }

  // By default, CUDA spins while it waits. So a hung worker keeps a core busy.
  cudaError_t wait(long count) const {
    while (query(count) == cudaErrorNotReady) std::this_thread::yield();
    return card_error;
  }

 private:
  void run() {
    while (true) {
      std::unique_lock held(mutex_);
      has_tasks_.wait(held, [this] { return !tasks_.empty(); });
      Task task = std::move(tasks_.front());
      tasks_.pop();
      held.unlock();
      task();
      completed_++;
    }
  }

  std::mutex mutex_;
  std::condition_variable has_tasks_;
  std::queue<Task> tasks_;
  std::atomic<long> added_{0}, completed_{0};
};

Queue &queue = *new Queue;  // never destroyed, because its thread runs until the process ends

// Only one process can have more than half of a card. It keeps that until its forks have ended too.
bool take_most_of_card() {
  int file = open(shared_file("memory-" + std::to_string(current_card)).c_str(), O_CREAT | O_RDWR | O_CLOEXEC, 0600);
  if (flock(file, LOCK_EX | LOCK_NB) == 0) return true;
  close(file);
  return false;
}

template <typename Result, typename Value>
cudaError_t answer(Result *result, Value value) {
  if (result) *result = value;
  return cudaSuccess;
}

int succeed() { return 0; }

}  // namespace

void enqueue(Task task) { capture ? capture->tasks.push_back(std::move(task)) : queue.add(std::move(task)); }

void synchronize() { queue.wait(queue.added()); }

std::string shared_file(const std::string &name) { return std::string(getenv("RDZV_TEST_FAKE_GPU")) + "/" + name; }

extern "C" {

void fake_card_error(int code) { card_error = static_cast<cudaError_t>(code); }

cudaError_t cudaGetLastError() { return card_error; }

// --- the driver

int cuCtxGetCurrent(void **context) { return answer(context, &queue); }
int cuCtxSynchronize() { return cudaDeviceSynchronize(); }

int cuDevicePrimaryCtxGetState(int, unsigned *flags, int *is_active) {
  *flags = 0;
  return answer(is_active, 1);
}

cudaError_t cudaGetDriverEntryPointByVersion(const char *name, void **function, unsigned, unsigned long long,
                                             cudaDriverEntryPointQueryResult *status) {
  void *defined = dlsym(RTLD_DEFAULT, name);
  *function = defined ? defined : reinterpret_cast<void *>(succeed);
  return answer(status, cudaDriverEntryPointSuccess);
}

// --- cards

cudaError_t cudaDriverGetVersion(int *version) { return answer(version, CUDART_VERSION); }
cudaError_t cudaRuntimeGetVersion(int *version) { return answer(version, CUDART_VERSION); }
cudaError_t cudaGetDeviceCount(int *count) { return answer(count, CARDS); }
cudaError_t cudaGetDevice(int *card) { return answer(card, current_card); }
cudaError_t cudaSetDevice(int card) { return answer(&current_card, card); }
cudaError_t cudaDeviceGetAttribute(int *value, cudaDeviceAttr, int) { return answer(value, 0); }
cudaError_t cudaDeviceSynchronize() { return queue.wait(queue.added()); }

cudaError_t cudaGetDeviceProperties(cudaDeviceProp *card, int) {
  *card = {};
  strcpy(card->name, "a fake GPU");
  card->major = 8;
  card->totalGlobalMem = MEMORY;
  // torch divides by these before it launches a kernel.
  card->warpSize = 32;
  card->multiProcessorCount = 16;
  card->sharedMemPerBlock = 48 * 1024;
  card->maxThreadsPerBlock = card->maxThreadsPerMultiProcessor = 1024;
  for (int axis : {0, 1, 2}) card->maxThreadsDim[axis] = card->maxGridSize[axis] = 1024;
  return cudaSuccess;
}

cudaError_t cudaOccupancyMaxActiveBlocksPerMultiprocessorWithFlags(int *blocks, const void *, int, size_t, unsigned) {
  return answer(blocks, 1);
}

// --- memory

cudaError_t cudaMemGetInfo(size_t *free, size_t *total) {
  *free = MEMORY;
  return answer(total, MEMORY);
}

cudaError_t cudaHostAlloc(void **memory, size_t size, unsigned) {
  return answer(memory, mmap(nullptr, size, PROT_READ | PROT_WRITE, MAP_PRIVATE | MAP_ANONYMOUS, -1, 0));
}

cudaError_t cudaMalloc(void **memory, size_t size) {
  bool fits = size <= MEMORY / 2 || (size <= MEMORY && take_most_of_card());
  return fits ? cudaHostAlloc(memory, size, 0) : cudaErrorMemoryAllocation;
}

cudaError_t cudaPointerGetAttributes(cudaPointerAttributes *attributes, const void *) {
  return answer(attributes, cudaPointerAttributes{});
}

cudaError_t cudaMemsetAsync(void *memory, int value, size_t size, cudaStream_t) {
  enqueue([=] { memset(memory, value, size); });
  return card_error;
}

// As with memory that is not pinned, the caller may use the host's side as soon as this returns.
cudaError_t cudaMemcpyAsync(void *target, const void *source, size_t size, cudaMemcpyKind direction, cudaStream_t) {
  if (direction == cudaMemcpyHostToDevice) {
    std::string staged(static_cast<const char *>(source), size);
    enqueue([=] { memcpy(target, staged.data(), size); });
  } else if (direction == cudaMemcpyDeviceToHost) {
    synchronize();
    memcpy(target, source, size);
  } else {
    enqueue([=] { memmove(target, source, size); });
  }
  return card_error;
}

// --- streams and events

cudaError_t cudaDeviceGetStreamPriorityRange(int *lowest, int *highest) {
  *lowest = 0;
  return answer(highest, -3);
}

cudaError_t cudaStreamCreateWithFlags(cudaStream_t *stream, unsigned) {
  return answer(stream, static_cast<cudaStream_t>(aligned_alloc(64, 64)));  // only its address matters
}

cudaError_t cudaStreamCreateWithPriority(cudaStream_t *stream, unsigned flags, int) {
  return cudaStreamCreateWithFlags(stream, flags);
}

cudaError_t cudaStreamQuery(cudaStream_t) { return queue.query(queue.added()); }
cudaError_t cudaStreamSynchronize(cudaStream_t) { return cudaDeviceSynchronize(); }

cudaError_t cudaEventCreateWithFlags(cudaEvent_t *event, unsigned) { return answer(event, new CUevent_st); }
cudaError_t cudaEventQuery(cudaEvent_t event) { return queue.query(event->tasks_before); }
cudaError_t cudaEventSynchronize(cudaEvent_t event) { return queue.wait(event->tasks_before); }
cudaError_t cudaEventElapsedTime(float *milliseconds, cudaEvent_t, cudaEvent_t) { return answer(milliseconds, 1.0f); }
cudaError_t cudaEventRecord(cudaEvent_t event, cudaStream_t) { return cudaEventRecordWithFlags(event, nullptr, 0); }

cudaError_t cudaEventRecordWithFlags(cudaEvent_t event, cudaStream_t, unsigned) {
  event->tasks_before = queue.added();
  return card_error;
}

// --- graphs

cudaError_t cudaStreamBeginCapture(cudaStream_t, cudaStreamCaptureMode) { return answer(&capture, new CUgraph_st); }

cudaError_t cudaStreamEndCapture(cudaStream_t, cudaGraph_t *graph) {
  *graph = capture;
  return answer(&capture, nullptr);
}

cudaError_t cudaStreamIsCapturing(cudaStream_t, cudaStreamCaptureStatus *status) {
  return answer(status, capture ? cudaStreamCaptureStatusActive : cudaStreamCaptureStatusNone);
}

cudaError_t cudaStreamGetCaptureInfo(cudaStream_t stream, cudaStreamCaptureStatus *status, unsigned long long *id,
                                     cudaGraph_t *graph, const cudaGraphNode_t **, const cudaGraphEdgeData **,
                                     size_t *dependencies) {
  answer(id, reinterpret_cast<unsigned long long>(capture));
  answer(graph, capture);
  answer(dependencies, 0);
  return cudaStreamIsCapturing(stream, status);
}

cudaError_t cudaGraphGetNodes(cudaGraph_t graph, cudaGraphNode_t *, size_t *count) {
  return answer(count, graph->tasks.size());
}

cudaError_t cudaGraphInstantiateWithFlags(cudaGraphExec_t *instance, cudaGraph_t graph, unsigned long long) {
  return answer(instance, reinterpret_cast<cudaGraphExec_t>(graph));
}

cudaError_t cudaGraphLaunch(cudaGraphExec_t instance, cudaStream_t) {
  for (const Task &task : reinterpret_cast<cudaGraph_t>(instance)->tasks) enqueue(task);
  return card_error;
}

}  // extern "C"
