// What runtime.cpp offers to the other parts of the stand-in.
#pragma once

#include <cuda_runtime_api.h>

#include <functional>

namespace fake_gpu {

using Work = std::function<void()>;

bool is_pinned(const void* address);
bool is_capturing(cudaStream_t stream);

// Add work to the graph that a stream captures, if any. The caller has already done the work once.
void record(cudaStream_t stream, Work work);

// Do work now, and again in each replay of the graph that the stream captures.
void submit(cudaStream_t stream, Work work);

}  // namespace fake_gpu
