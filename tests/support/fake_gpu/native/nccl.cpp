// NCCL between the processes of one machine. Every call blocks its thread until it is done, and has no timeout.
//
// A communicator is a shared file with one slot per rank. Each message from rank to rank is a file of its own.
#include <fcntl.h>
#include <nccl.h>
#include <sys/mman.h>
#include <unistd.h>

#include <algorithm>
#include <atomic>
#include <bit>
#include <cmath>
#include <cstdio>
#include <cstring>
#include <filesystem>
#include <fstream>
#include <map>
#include <random>
#include <string>
#include <vector>

#include "runtime.h"

using fake_gpu::submit;
using fake_gpu::Work;

struct ncclComm {
  static constexpr size_t HEADER_BYTES = 4096;
  static constexpr size_t SLOT_BYTES = 1 << 20;
  static constexpr int POLL_US_MAX = 2000;

  std::string path;
  int rank;
  int ranks;
  char* shared;
  int splits = 0;
  long awaited_arrivals = 0;
  std::atomic<bool> is_aborted = false;
  std::map<int, long> sent_counts;
  std::map<int, long> received_counts;

  ncclComm(std::string path, int rank, int ranks) : path(path), rank(rank), ranks(ranks) {
    size_t size_bytes = HEADER_BYTES + ranks * SLOT_BYTES;
    int file = open(path.c_str(), O_RDWR | O_CREAT, 0600);
    std::filesystem::resize_file(path, size_bytes);
    shared = static_cast<char*>(mmap(nullptr, size_bytes, PROT_READ | PROT_WRITE, MAP_SHARED, file, 0));
    close(file);
    barrier();
    unlink(path.c_str());
  }

  template <class Condition>
  void poll_until(Condition is_met) {
    for (int sleep_us = 50; !is_met() && !is_aborted; sleep_us = std::min(2 * sleep_us, POLL_US_MAX)) usleep(sleep_us);
  }

  void barrier() {
    auto& arrivals = *reinterpret_cast<std::atomic<long>*>(shared);
    arrivals++;
    awaited_arrivals += ranks;
    poll_until([&] { return arrivals >= awaited_arrivals; });
  }

  char* slot_of(int peer) { return shared + HEADER_BYTES + peer * SLOT_BYTES; }

  // Call use(peer, piece, offset_bytes, size_bytes) for every piece of every rank's input, in the order of the ranks.
  template <class Use>
  void share(const void* input, size_t size_bytes, Use use) {
    for (size_t offset_bytes = 0; offset_bytes < size_bytes; offset_bytes += SLOT_BYTES) {
      size_t piece_bytes = std::min(SLOT_BYTES, size_bytes - offset_bytes);
      if (input) memcpy(slot_of(rank), static_cast<const char*>(input) + offset_bytes, piece_bytes);
      barrier();
      for (int peer = 0; peer < ranks; peer++) use(peer, slot_of(peer), offset_bytes, piece_bytes);
      barrier();
    }
  }

  std::string message_path(int sender, int receiver, long number) {
    return path + "-" + std::to_string(sender) + "-" + std::to_string(receiver) + "-" + std::to_string(number);
  }

  void send(const void* input, size_t size_bytes, int peer) {
    std::string message = message_path(rank, peer, sent_counts[peer]++);
    std::string unfinished = message + "~";
    std::ofstream(unfinished, std::ios::binary).write(static_cast<const char*>(input), size_bytes);
    std::filesystem::rename(unfinished, message);
  }

  void receive(void* output, size_t size_bytes, int peer) {
    std::string message = message_path(peer, rank, received_counts[peer]++);
    poll_until([&] { return std::filesystem::exists(message); });
    if (is_aborted) return;
    if (std::filesystem::file_size(message) != size_bytes) abort();
    std::ifstream(message, std::ios::binary).read(static_cast<char*>(output), size_bytes);
    std::filesystem::remove(message);
  }
};

namespace {

struct BFloat16 {
  static constexpr uint16_t NAN_BITS = 0x7fc0;
  uint16_t bits;

  // Round to the nearest value, and a tie to the even one.
  BFloat16(float value) {
    auto wide_bits = std::bit_cast<uint32_t>(value);
    uint32_t is_odd = wide_bits >> 16 & 1;
    bits = std::isnan(value) ? NAN_BITS : (wide_bits + 0x7fff + is_odd) >> 16;
  }

  operator float() const { return std::bit_cast<float>(uint32_t{bits} << 16); }
};

// The factors of the operations from ncclRedOpCreatePreMulSum, which are numbered from ncclNumOps on.
std::vector<double> premultipliers;

template <class Wide>
Wide combine(Wide total, Wide value, ncclRedOp_t operation) {
  switch (operation) {
    case ncclProd:
      return total * value;
    case ncclMax:
      return std::max(total, value);
    case ncclMin:
      return std::min(total, value);
    default:
      return total + value;
  }
}

// Combine one rank's values with those of the lower ranks.
template <class Value, class Wide = Value>
void fold(void* output, const void* input, size_t size_bytes, ncclRedOp_t operation, int peer, int ranks) {
  auto* totals = static_cast<Value*>(output);
  auto* values = static_cast<const Value*>(input);
  for (size_t index = 0; index < size_bytes / sizeof(Value); index++) {
    Wide value = values[index];
    if (operation >= ncclNumOps) value *= premultipliers[operation - ncclNumOps];
    Wide total = peer == 0 ? value : combine<Wide>(totals[index], value, operation);
    if (operation == ncclAvg && peer == ranks - 1) total /= ranks;
    totals[index] = Value(total);
  }
}

struct DataType {
  size_t size_bytes;
  decltype(&fold<float>) fold_values;
};

// In the order of ncclDataType_t. The two types of 8-bit floats can only be moved.
const DataType DATA_TYPES[] = {
    {1, fold<int8_t>},  {1, fold<uint8_t>},         {4, fold<int32_t>},         {4, fold<uint32_t>},
    {8, fold<int64_t>}, {8, fold<uint64_t>},        {2, fold<_Float16, float>}, {4, fold<float>},
    {8, fold<double>},  {2, fold<BFloat16, float>}, {1, nullptr},               {1, nullptr},
};

size_t bytes_of(size_t count, ncclDataType_t type) { return count * DATA_TYPES[type].size_bytes; }

char* at(const void* start, size_t offset_bytes) { return static_cast<char*>(const_cast<void*>(start)) + offset_bytes; }

// A rank that passes no output only contributes.
void reduce(ncclComm_t comm, const void* input, void* output, size_t count, ncclDataType_t type, ncclRedOp_t op) {
  comm->share(input, bytes_of(count, type), [&](int peer, char* piece, size_t offset_bytes, size_t piece_bytes) {
    if (output) DATA_TYPES[type].fold_values(at(output, offset_bytes), piece, piece_bytes, op, peer, comm->ranks);
  });
}

void gather(ncclComm_t comm, const void* input, void* output, size_t size_bytes) {
  comm->share(input, size_bytes, [&](int peer, char* piece, size_t offset_bytes, size_t piece_bytes) {
    memcpy(at(output, peer * size_bytes + offset_bytes), piece, piece_bytes);
  });
}

void broadcast(ncclComm_t comm, const void* input, void* output, size_t size_bytes, int root) {
  const void* own_input = comm->rank == root ? input : nullptr;
  comm->share(own_input, size_bytes, [&](int peer, char* piece, size_t offset_bytes, size_t piece_bytes) {
    if (peer == root) memcpy(at(output, offset_bytes), piece, piece_bytes);
  });
}

double scalar_of(const void* address, ncclDataType_t type) {
  switch (type) {
    case ncclFloat64:
      return *static_cast<const double*>(address);
    case ncclBfloat16:
      return *static_cast<const BFloat16*>(address);
    case ncclFloat16:
      return *static_cast<const _Float16*>(address);
    default:
      return *static_cast<const float*>(address);
  }
}

// The receives of a group wait for its end. Otherwise two ranks that both receive first would deadlock.
thread_local int group_depth = 0;
thread_local std::vector<std::pair<cudaStream_t, Work>> deferred_receives;

}  // namespace

extern "C" {

// ---------------------------------------------------------------- communicators

ncclResult_t ncclGetUniqueId(ncclUniqueId* id) {
  std::random_device random;
  *id = {};
  snprintf(id->internal, sizeof id->internal, "/dev/shm/fake-nccl-%x%x", random(), random());
  return ncclSuccess;
}

ncclResult_t ncclCommInitRank(ncclComm_t* comm, int ranks, ncclUniqueId id, int rank) {
  *comm = new ncclComm(id.internal, rank, ranks);
  return ncclSuccess;
}

ncclResult_t ncclCommInitRankConfig(ncclComm_t* comm, int ranks, ncclUniqueId id, int rank, ncclConfig_t*) {
  return ncclCommInitRank(comm, ranks, id, rank);
}

ncclResult_t ncclCommSplit(ncclComm_t comm, int color, int key, ncclComm_t* child, ncclConfig_t*) {
  struct Choice {
    int color;
    int key;
  };
  Choice own{color, key};
  std::vector<Choice> choices(comm->ranks);
  gather(comm, &own, choices.data(), sizeof own);
  int child_rank = 0;
  int child_ranks = 0;
  for (int peer = 0; peer < comm->ranks; peer++) {
    if (choices[peer].color != color) continue;
    child_ranks++;
    if (std::pair{choices[peer].key, peer} < std::pair{key, comm->rank}) child_rank++;
  }
  comm->splits++;
  std::string path = comm->path + "." + std::to_string(comm->splits) + "." + std::to_string(color);
  *child = color == NCCL_SPLIT_NOCOLOR ? nullptr : new ncclComm(path, child_rank, child_ranks);
  return ncclSuccess;
}

ncclResult_t ncclCommCount(const ncclComm_t comm, int* ranks) {
  *ranks = comm->ranks;
  return ncclSuccess;
}

ncclResult_t ncclCommUserRank(const ncclComm_t comm, int* rank) {
  *rank = comm->rank;
  return ncclSuccess;
}

ncclResult_t ncclCommGetAsyncError(ncclComm_t, ncclResult_t* error) {
  *error = ncclSuccess;
  return ncclSuccess;
}

ncclResult_t ncclCommAbort(ncclComm_t comm) {
  comm->is_aborted = true;
  return ncclSuccess;
}

// Registering a buffer only makes the real library faster.
ncclResult_t ncclCommRegister(const ncclComm_t, void* buffer, size_t, void** handle) {
  *handle = buffer;
  return ncclSuccess;
}

ncclResult_t ncclCommDeregister(const ncclComm_t, void*) { return ncclSuccess; }

ncclResult_t ncclCommFinalize(ncclComm_t) { return ncclSuccess; }

ncclResult_t ncclCommDestroy(ncclComm_t) { return ncclSuccess; }

// ---------------------------------------------------------------- collectives

ncclResult_t ncclRedOpCreatePreMulSum(ncclRedOp_t* op, void* scalar, ncclDataType_t type, ncclScalarResidence_t,
                                      ncclComm_t) {
  double factor = scalar_of(scalar, type);
  size_t index = std::ranges::find(premultipliers, factor) - premultipliers.begin();
  if (index == premultipliers.size()) premultipliers.push_back(factor);
  *op = static_cast<ncclRedOp_t>(ncclNumOps + index);
  return ncclSuccess;
}

// The operation stays, because a graph may replay it.
ncclResult_t ncclRedOpDestroy(ncclRedOp_t, ncclComm_t) { return ncclSuccess; }

ncclResult_t ncclAllReduce(const void* input, void* output, size_t count, ncclDataType_t type, ncclRedOp_t op,
                           ncclComm_t comm, cudaStream_t stream) {
  submit(stream, [=] { reduce(comm, input, output, count, type, op); });
  return ncclSuccess;
}

ncclResult_t ncclReduce(const void* input, void* output, size_t count, ncclDataType_t type, ncclRedOp_t op, int root,
                        ncclComm_t comm, cudaStream_t stream) {
  void* own_output = comm->rank == root ? output : nullptr;
  submit(stream, [=] { reduce(comm, input, own_output, count, type, op); });
  return ncclSuccess;
}

ncclResult_t ncclReduceScatter(const void* input, void* output, size_t count, ncclDataType_t type, ncclRedOp_t op,
                               ncclComm_t comm, cudaStream_t stream) {
  for (int root = 0; root < comm->ranks; root++) {
    ncclReduce(at(input, root * bytes_of(count, type)), output, count, type, op, root, comm, stream);
  }
  return ncclSuccess;
}

ncclResult_t ncclAllGather(const void* input, void* output, size_t count, ncclDataType_t type, ncclComm_t comm,
                           cudaStream_t stream) {
  submit(stream, [=] { gather(comm, input, output, bytes_of(count, type)); });
  return ncclSuccess;
}

ncclResult_t ncclBroadcast(const void* input, void* output, size_t count, ncclDataType_t type, int root,
                           ncclComm_t comm, cudaStream_t stream) {
  submit(stream, [=] { broadcast(comm, input, output, bytes_of(count, type), root); });
  return ncclSuccess;
}

ncclResult_t ncclBcast(void* values, size_t count, ncclDataType_t type, int root, ncclComm_t comm,
                       cudaStream_t stream) {
  return ncclBroadcast(values, values, count, type, root, comm, stream);
}

// ---------------------------------------------------------------- from rank to rank

ncclResult_t ncclGroupStart() {
  group_depth++;
  return ncclSuccess;
}

ncclResult_t ncclGroupEnd() {
  group_depth--;
  if (group_depth > 0) return ncclSuccess;
  for (auto& [stream, work] : deferred_receives) submit(stream, work);
  deferred_receives.clear();
  return ncclSuccess;
}

ncclResult_t ncclSend(const void* input, size_t count, ncclDataType_t type, int peer, ncclComm_t comm,
                      cudaStream_t stream) {
  submit(stream, [=] { comm->send(input, bytes_of(count, type), peer); });
  return ncclSuccess;
}

ncclResult_t ncclRecv(void* output, size_t count, ncclDataType_t type, int peer, ncclComm_t comm, cudaStream_t stream) {
  ncclGroupStart();
  deferred_receives.emplace_back(stream, [=] { comm->receive(output, bytes_of(count, type), peer); });
  return ncclGroupEnd();
}

ncclResult_t ncclAlltoAll(const void* input, void* output, size_t count, ncclDataType_t type, ncclComm_t comm,
                          cudaStream_t stream) {
  ncclGroupStart();
  for (int peer = 0; peer < comm->ranks; peer++) {
    size_t offset_bytes = peer * bytes_of(count, type);
    ncclSend(at(input, offset_bytes), count, type, peer, comm, stream);
    ncclRecv(at(output, offset_bytes), count, type, peer, comm, stream);
  }
  return ncclGroupEnd();
}

}  // extern "C"
