// A fake CUDA runtime and a fake NCCL, for `make test-nccl`. They are loaded with LD_PRELOAD below a CUDA build of
// torch. So torch's own NCCL backends, watchdogs, flight recorders and messages are real. This code is never shipped.
//
// What it does not imitate:
//
// - Arithmetic. Kernels and cuBLAS do nothing. Only copies, transfers, sums of floats and maxima of int64 have results.
// - Streams. All work of a process runs in one queue, so nothing completes out of order, and the queue is never full.
// - Faults. A test injects them with fake_card_error() and fake_link_error(). A dead peer only stays silent.
// - Time. An abort takes half a second. So it cannot tell how often a race happens on a GPU.
// - NCCL's own threads, sockets and log lines. Ranks meet in a folder, and a send does not wait for its receiver.
// - The driver's files, and a process that the driver keeps from ending.
//
// Each function of CUDA or NCCL that is not defined here succeeds and does nothing: see build.py.

#pragma once

#include <functional>
#include <string>

using Task = std::function<void()>;

// Runs a task after all earlier ones, or adds it to the graph that is being captured.
void enqueue(Task task);

// Returns when all tasks so far have run, or when the card has failed.
void synchronize();

// Returns the path of a file that all processes of the job share.
std::string shared_file(const std::string &name);
