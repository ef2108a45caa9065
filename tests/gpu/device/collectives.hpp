// NCCL, as far as gloo can do its work: results come in a stream of their own, and who has not waited gets old numbers.
#pragma once
#include <torch/csrc/distributed/c10d/Backend.hpp>

#include "streams.hpp"

namespace sim {

/// What NCCL does: results come in a stream of its own, and who has not waited for the work gets old numbers.
struct Work final : c10d::Work {
  Moment moment;
  std::vector<Tensor> results;
  c10::intrusive_ptr<c10::ivalue::Future> future;

  std::function<void()> arrive; // a message between two ranks: waits for the network

  bool wait(std::chrono::milliseconds = kNoTimeout) override {
    if (arrive)
      std::exchange(arrive, nullptr)();
    synchronize();
    return true;
  }
  void synchronize() override {
    if (moment)
      enqueue(moment->device, current_streams[moment->device], nullptr, moment);
  }
  void blockCurrentStream() override { synchronize(); }
  bool isCompleted() override { return !moment || moment->is_done; }
  bool isSuccess() const override { return true; }
  std::vector<Tensor> result() override { return results; }
  c10::intrusive_ptr<c10::ivalue::Future> getFuture() override { return future; }
};

struct Collectives final : c10d::Backend {
  c10::intrusive_ptr<c10d::Backend> gloo;
  int64_t stream = 0;

  Collectives(int rank, int size, c10::intrusive_ptr<c10d::Backend> gloo) : Backend(rank, size), gloo(std::move(gloo)) {
    Lock lock(all);
    stream = ++newest_stream;
  }
  const std::string getBackendName() const override { return "nccl"; }
  c10::intrusive_ptr<Options> getBackendOptions() override {
    return c10::make_intrusive<Options>("nccl", std::chrono::milliseconds(60000));
  }
  void setTimeout(std::chrono::milliseconds timeout) override { gloo->setTimeout(timeout); }
  void setSequenceNumberForGroup() override {}
  uint64_t getSequenceNumberForGroup() override { return 0; }
  c10d::ErrorType getError() override { return c10d::ErrorType::SUCCESS; }
  /// ncclCommAbort waits for the communicator's kernels, so none of them writes to a tensor afterwards.
  void abort() override {
    gloo->abort();
    Lock lock(all);
    for (int device = 0; device < MOST_DEVICES; device++)
      run_all(device, stream);
  }
  void shutdown() override { gloo->shutdown(); }

  /// What the device has computed so far. The host does not wait for that with NCCL, but here the network needs it.
  Tensor taken(const Tensor& tensor) {
    TORCH_CHECK(tensor.is_cuda(), "No backend type associated with device type cpu (NCCL got a tensor of the host)");
    wait_for_stream(tensor.device().index());
    return on_host(tensor).clone(at::MemoryFormat::Contiguous);
  }
  c10::intrusive_ptr<Work> given(const std::vector<Tensor>& targets, const std::vector<Tensor>& found) {
    const int device = targets.empty() ? current : targets[0].device().index();
    auto work = c10::make_intrusive<Work>();
    std::vector<Tensor> hosts;
    for (const Tensor& target : targets) {
      hosts.push_back(on_host(target));
      memory.recordStream(target.storage().data_ptr(), guard_impl.stream(device, stream));
    }
    work->results = targets;
    work->moment = enqueue(
        device, stream,
        [hosts, found] {
          Plain plain;
          for (size_t at = 0; at < hosts.size(); at++) {
            Tensor place = hosts[at];
            place.copy_(found[at].view_as(place));
          }
        },
        nullptr, true);
    work->future = c10::make_intrusive<c10::ivalue::Future>(
        c10::ListType::create(c10::TensorType::get()), std::vector<Device>{Device(c10::kCUDA, DeviceIndex(device))});
    const int64_t before = current_streams[device];
    current_streams[device] = stream;
    work->future->markCompleted(c10::IValue(targets));
    current_streams[device] = before;
    return work;
  }

  /// gloo has no mean, and no factor before the sum.
  static c10d::ReduceOp prepared(c10d::ReduceOp op, std::vector<Tensor>& tensors, int size) {
    double factor = 1;
    if (op.op_ == c10d::ReduceOp::AVG)
      factor = 1.0 / size;
    else if (op.op_ == c10d::ReduceOp::PREMUL_SUM)
      factor = static_cast<c10d::PreMulSumSupplement*>(op.supplement_.get())->double_factor;
    else
      return op;
    for (Tensor& tensor : tensors)
      tensor.mul_(factor);
    return c10d::ReduceOp(c10d::ReduceOp::SUM);
  }

  c10::intrusive_ptr<c10d::Work> broadcast(std::vector<Tensor>& tensors, const c10d::BroadcastOptions& options) override {
    std::vector<Tensor> found;
    for (const Tensor& tensor : tensors)
      found.push_back(taken(tensor));
    gloo->broadcast(found, options)->wait();
    return given(tensors, found);
  }
  c10::intrusive_ptr<c10d::Work> allreduce(std::vector<Tensor>& tensors, const c10d::AllreduceOptions& options) override {
    std::vector<Tensor> found;
    for (const Tensor& tensor : tensors)
      found.push_back(taken(tensor));
    auto changed = options;
    changed.reduceOp = prepared(options.reduceOp, found, size_);
    gloo->allreduce(found, changed)->wait();
    return given(tensors, found);
  }
  c10::intrusive_ptr<c10d::Work> allreduce_coalesced(
      std::vector<Tensor>& tensors, const c10d::AllreduceCoalescedOptions& options) override {
    return allreduce(tensors, options);
  }
  c10::intrusive_ptr<c10d::Work> allgather(
      std::vector<std::vector<Tensor>>& outputs, std::vector<Tensor>& inputs, const c10d::AllgatherOptions& options) override {
    std::vector<Tensor> mine{taken(inputs[0])};
    std::vector<std::vector<Tensor>> found(1);
    for (const Tensor& output : outputs[0])
      found[0].push_back(at::empty(output.sizes(), output.options().device(c10::kCPU)));
    gloo->allgather(found, mine, options)->wait();
    return given(outputs[0], found[0]);
  }
  c10::intrusive_ptr<c10d::Work> _allgather_base(
      Tensor& output, Tensor& input, const c10d::AllgatherOptions& options) override {
    auto mine = taken(input);
    auto found = at::empty(output.sizes(), output.options().device(c10::kCPU));
    gloo->_allgather_base(found, mine, options)->wait();
    return given({output}, {found});
  }
  c10::intrusive_ptr<c10d::Work> allgather_into_tensor_coalesced(
      std::vector<Tensor>& outputs, std::vector<Tensor>& inputs, const c10d::AllgatherOptions& options) override {
    std::vector<Tensor> found;
    for (size_t at = 0; at < outputs.size(); at++) {
      auto mine = taken(inputs[at]);
      found.push_back(at::empty(outputs[at].sizes(), outputs[at].options().device(c10::kCPU)));
      gloo->_allgather_base(found.back(), mine, options)->wait();
    }
    return given(outputs, found);
  }
  c10::intrusive_ptr<c10d::Work> _reduce_scatter_base(
      Tensor& output, Tensor& input, const c10d::ReduceScatterOptions& options) override {
    std::vector<Tensor> mine{taken(input)};
    auto changed = options;
    changed.reduceOp = prepared(options.reduceOp, mine, size_);
    auto found = at::empty(output.sizes(), output.options().device(c10::kCPU));
    gloo->_reduce_scatter_base(found, mine[0], changed)->wait();
    return given({output}, {found});
  }
  c10::intrusive_ptr<c10d::Work> reduce_scatter_tensor_coalesced(
      std::vector<Tensor>& outputs, std::vector<Tensor>& inputs, const c10d::ReduceScatterOptions& options) override {
    c10::intrusive_ptr<c10d::Work> last;
    for (size_t at = 0; at < outputs.size(); at++)
      last = _reduce_scatter_base(outputs[at], inputs[at], options); // all are in one stream
    return last;
  }
  c10::intrusive_ptr<c10d::Work> alltoall_base(
      Tensor& output, Tensor& input, std::vector<int64_t>& theirs, std::vector<int64_t>& sizes,
      const c10d::AllToAllOptions& options) override {
    auto mine = taken(input);
    auto found = at::empty(output.sizes(), output.options().device(c10::kCPU));
    gloo->alltoall_base(found, mine, theirs, sizes, options)->wait();
    return given({output}, {found});
  }
  c10::intrusive_ptr<c10d::Work> send(std::vector<Tensor>& tensors, int to, int tag) override {
    std::vector<Tensor> found{taken(tensors[0])};
    auto work = c10::make_intrusive<Work>();
    work->arrive = [message = gloo->send(found, to, tag), found] { message->wait(); };
    return work;
  }
  c10::intrusive_ptr<c10d::Work> recv(std::vector<Tensor>& tensors, int from, int tag) override {
    std::vector<Tensor> found{at::empty(tensors[0].sizes(), tensors[0].options().device(c10::kCPU))};
    auto work = c10::make_intrusive<Work>();
    work->arrive = [this, self = work.get(), message = gloo->recv(found, from, tag), found, target = tensors[0]] {
      message->wait();
      self->moment = given({target}, found)->moment;
    };
    return work;
  }
  c10::intrusive_ptr<c10d::Work> barrier(const c10d::BarrierOptions&) override {
    wait_for_stream(current);
    gloo->barrier()->wait();
    return given({}, {});
  }
};

} // namespace sim
