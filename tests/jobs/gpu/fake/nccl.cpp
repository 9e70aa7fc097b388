// Communicators whose messages are files. device.h says what they do not imitate.

// Skip the headers of small floats. They need <nv/target>, which the dependencies of torch 2.14 lack.
#define __CUDA_FP16_H__
#define __CUDA_BF16_H__
#define __CUDA_FP8_H__
#include <nccl.h>

#include <algorithm>
#include <atomic>
#include <filesystem>
#include <fstream>
#include <map>
#include <random>
#include <thread>
#include <vector>

#include "device.h"

using namespace std::chrono_literals;
using Bytes = std::string;
using Parts = std::vector<Bytes>;  // by rank

// ncclComm_t points to this. It is never freed, because the queue may still use it.
struct ncclComm {
  const std::string name;
  const int rank, size;
  std::atomic<bool> is_aborted{false};
  int splits = 0;
  std::map<int, long> sent, received;  // by peer

  void send(int peer, const Bytes &data) {
    std::string path = message(rank, peer, ++sent[peer]);
    std::ofstream(path + ".draft") << data;
    std::filesystem::rename(path + ".draft", path);
  }

  // An abort ends the wait, with no data and no error.
  Bytes receive(int peer) {
    std::string path = message(peer, rank, ++received[peer]);
    while (!std::filesystem::exists(path)) {
      if (is_aborted) return {};
      std::this_thread::sleep_for(5ms);
    }
    std::ifstream file(path);
    std::filesystem::remove(path);
    return {std::istreambuf_iterator<char>(file), {}};
  }

  Parts exchange(const Bytes &own) {
    Parts parts;
    for (int peer = 0; peer < size; peer++) send(peer, own);
    for (int peer = 0; peer < size; peer++) parts.push_back(receive(peer));
    return parts;
  }

  std::string message(int from, int to, long number) const {
    return shared_file(name + "-" + std::to_string(from) + "-" + std::to_string(to) + "-" + std::to_string(number));
  }
};

namespace {

std::atomic<ncclResult_t> link_error{ncclSuccess};

// In a group, NCCL runs all transfers at once. Here the receives come last, so that they block no send.
thread_local int open_groups = 0;
thread_local std::vector<Task> receives;

size_t bytes_of(size_t count, ncclDataType_t type) {
  switch (type) {
    case ncclInt64: case ncclUint64: case ncclFloat64: return count * 8;
    case ncclInt32: case ncclUint32: case ncclFloat32: return count * 4;
    case ncclFloat16: case ncclBfloat16: return count * 2;
    default: return count;
  }
}

Bytes load(const void *memory, size_t bytes) { return {static_cast<const char *>(memory), bytes}; }

void store(const Bytes &data, void *memory) { data.copy(static_cast<char *>(memory), data.size()); }

ncclResult_t collective(ncclComm_t comm, const void *input, size_t bytes, std::function<void(const Parts &)> finish) {
  if (!comm) return ncclInvalidArgument;
  enqueue([=] {
    Parts parts = comm->exchange(load(input, bytes));
    if (!comm->is_aborted) finish(parts);
  });
  return ncclSuccess;
}

}  // namespace

extern "C" {

void fake_link_error(int code) { link_error = static_cast<ncclResult_t>(code); }

// --- communicators

ncclResult_t ncclGetUniqueId(ncclUniqueId *id) {
  *id = {};
  store(std::to_string(std::random_device()()), id->internal);
  return ncclSuccess;
}

// As in NCCL, the caller's thread waits here until all ranks have come.
ncclResult_t ncclCommInitRank(ncclComm_t *comm, int size, ncclUniqueId id, int rank) {
  *comm = new ncclComm{id.internal, rank, size};
  (*comm)->exchange("");
  return ncclSuccess;
}

ncclResult_t ncclCommInitRankConfig(ncclComm_t *comm, int size, ncclUniqueId id, int rank, ncclConfig_t *) {
  return ncclCommInitRank(comm, size, id, rank);
}

// torch passes the new rank as the key.
ncclResult_t ncclCommSplit(ncclComm_t whole, int color, int key, ncclComm_t *part, ncclConfig_t *) {
  ncclComm meeting{whole->name + "." + std::to_string(++whole->splits), whole->rank, whole->size};
  Bytes own = std::to_string(color);
  Parts colors = meeting.exchange(own);
  int size = std::count(colors.begin(), colors.end(), own);
  *part = color == NCCL_SPLIT_NOCOLOR ? nullptr : new ncclComm{meeting.name + "." + own, key, size};
  return ncclSuccess;
}

ncclResult_t ncclCommCount(ncclComm_t comm, int *size) {
  *size = comm->size;
  return ncclSuccess;
}

ncclResult_t ncclCommUserRank(ncclComm_t comm, int *rank) {
  *rank = comm->rank;
  return ncclSuccess;
}

ncclResult_t ncclCommGetAsyncError(ncclComm_t, ncclResult_t *error) {
  *error = link_error;
  return ncclSuccess;
}

const char *ncclGetLastError(ncclComm_t) { return ""; }

// Meanwhile the program runs on, with whatever its buffers hold.
ncclResult_t ncclCommAbort(ncclComm_t comm) {
  if (comm) comm->is_aborted = true;
  std::this_thread::sleep_for(500ms);
  return ncclSuccess;
}

ncclResult_t ncclCommDestroy(ncclComm_t) {
  synchronize();
  return ncclSuccess;
}

// --- collectives

static void store_maxima(const Parts &parts, int64_t *maxima, size_t count) {
  std::fill_n(maxima, count, INT64_MIN);
  for (const Bytes &part : parts)
    for (size_t i = 0; i < count; i++) maxima[i] = std::max(maxima[i], reinterpret_cast<const int64_t *>(part.data())[i]);
}

ncclResult_t ncclAllReduce(const void *input, void *output, size_t count, ncclDataType_t type, ncclRedOp_t operation,
                           ncclComm_t comm, cudaStream_t) {
  return collective(comm, input, bytes_of(count, type), [=](const Parts &parts) {
    if (type == ncclInt64 && operation == ncclMax) return store_maxima(parts, static_cast<int64_t *>(output), count);
    if (type != ncclFloat32) return;
    float *sums = static_cast<float *>(output);
    std::fill_n(sums, count, 0.0f);
    for (const Bytes &part : parts)
      for (size_t i = 0; i < count; i++) sums[i] += reinterpret_cast<const float *>(part.data())[i];
  });
}

ncclResult_t ncclReduceScatter(const void *input, void *, size_t, ncclDataType_t, ncclRedOp_t, ncclComm_t comm,
                               cudaStream_t) {
  return collective(comm, input, 0, [](const Parts &) {});
}

ncclResult_t ncclAllGather(const void *input, void *output, size_t count, ncclDataType_t type, ncclComm_t comm,
                           cudaStream_t) {
  return collective(comm, input, bytes_of(count, type), [=](const Parts &parts) {
    Bytes all;
    for (const Bytes &part : parts) all += part;
    store(all, output);
  });
}

ncclResult_t ncclBroadcast(const void *input, void *output, size_t count, ncclDataType_t type, int root,
                           ncclComm_t comm, cudaStream_t) {
  const void *own = comm && comm->rank == root ? input : output;
  return collective(comm, own, bytes_of(count, type), [=](const Parts &parts) { store(parts[root], output); });
}

ncclResult_t ncclBcast(void *data, size_t count, ncclDataType_t type, int root, ncclComm_t comm, cudaStream_t stream) {
  return ncclBroadcast(data, data, count, type, root, comm, stream);
}

// --- transfers

ncclResult_t ncclGroupStart() {
  open_groups++;
  return ncclSuccess;
}

ncclResult_t ncclGroupEnd() {
  if (--open_groups > 0) return ncclSuccess;
  for (const Task &receive : receives) enqueue(receive);
  receives.clear();
  return ncclSuccess;
}

ncclResult_t ncclSend(const void *input, size_t count, ncclDataType_t type, int peer, ncclComm_t comm, cudaStream_t) {
  enqueue([=] { comm->send(peer, load(input, bytes_of(count, type))); });
  return ncclSuccess;
}

ncclResult_t ncclRecv(void *output, size_t, ncclDataType_t, int peer, ncclComm_t comm, cudaStream_t) {
  ncclGroupStart();
  receives.push_back([=] { store(comm->receive(peer), output); });
  return ncclGroupEnd();
}

}  // extern "C"
