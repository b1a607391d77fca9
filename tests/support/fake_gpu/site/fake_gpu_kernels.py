"""Gives `cuda` the kernels of the CPU, and those that no CPU has. `import torch` calls `install` by its entry point."""

import ctypes
import os
import warnings

import torch

KEPT_KERNELS = """
    empty empty_strided resize_ set_ as_strided view _reshape_alias unfold view_as_real view_as_complex record_stream
    is_set_to is_pinned _pin_memory _local_scalar_dense _efficientzerotensor
"""
"""Operators whose CUDA kernels launch nothing. They use the real allocator, and wait as on a GPU."""

_library = torch.library.Library("aten", "IMPL", "CUDA")


# ---------------------------------------------------------------- causal attention over packed documents


def _for_each_head(shared, query):
    """Repeat keys or values [token, group, channel] for each head of the query."""
    return shared.float().repeat_interleave(query.shape[1] // shared.shape[1], dim=1)


def _sum_per_group(per_head, shared):
    return per_head.unflatten(1, (shared.shape[1], -1)).sum(2)


def _masked_scores(query, key, starts, scale, window):
    """Return scores [head, query, key]. No value is read on the host, so a graph can capture this."""
    position = torch.arange(len(query), device=query.device)
    document = (position[:, None] >= starts[None]).sum(1)
    distance = position[:, None] - position[None]
    is_visible = (document[:, None] == document[None]) & (distance >= 0)
    if window is not None and window >= 0:
        is_visible &= distance <= window
    scores = torch.einsum("qhd,khd->hqk", query.float(), _for_each_head(key, query)) * scale
    return scores.masked_fill(~is_visible, -torch.inf)


def _attention(query, key, value, starts, *_, scale=None, window_size_left=None, **__):
    scores = _masked_scores(query, key, starts, scale or query.shape[-1] ** -0.5, window_size_left)
    output = torch.einsum("hqk,khd->qhd", scores.softmax(-1), _for_each_head(value, query))
    dropout_state = [torch.zeros(2, dtype=torch.uint64, device=query.device) for _ in range(3)]
    return output.to(query.dtype).contiguous(), scores.logsumexp(-1), *dropout_state


def _attention_backward(grad, query, key, value, output, _, starts, *__, scale=None, window_size_left=None, **___):
    scale = scale or query.shape[-1] ** -0.5
    grad = grad.float()
    weights = _masked_scores(query, key, starts, scale, window_size_left).softmax(-1)
    weights_grad = torch.einsum("qhd,khd->hqk", grad, _for_each_head(value, query))
    mean_weights_grad = (grad * output).sum(-1).T[:, :, None]
    scores_grad = weights * (weights_grad - mean_weights_grad) * scale
    query_grad = torch.einsum("hqk,khd->qhd", scores_grad, _for_each_head(key, query))
    key_grad = _sum_per_group(torch.einsum("hqk,qhd->khd", scores_grad, query.float()), key)
    value_grad = _sum_per_group(torch.einsum("hqk,qhd->khd", weights, grad), value)
    return tuple(tensor.to(query.dtype).contiguous() for tensor in (query_grad, key_grad, value_grad))


# ---------------------------------------------------------------- norms and products


def _rms_norm(inputs, _shape, weight, eps):
    eps = eps or torch.finfo(torch.float32).eps
    inverse_rms = (inputs.float().square().mean(-1, keepdim=True) + eps).rsqrt()
    output = inputs * inverse_rms
    if weight is not None:
        output = output * weight
    return output.to(inputs.dtype), inverse_rms


def _rms_norm_backward(grad, inputs, shape, inverse_rms, weight, _mask):
    normed = inputs * inverse_rms
    normed_grad = grad.float()
    weight_grad = None
    if weight is not None:
        normed_grad = normed_grad * weight
        weight_grad = (grad * normed).reshape(-1, *shape).sum(0).to(weight.dtype)
    inputs_grad = inverse_rms * (normed_grad - normed * (normed_grad * normed).mean(-1, keepdim=True))
    return inputs_grad.to(inputs.dtype), weight_grad


def _mm(left, right, dtype=None):
    """Multiply in fp32, because a CPU is slow in 16 bits."""
    product = left.new_empty(len(left), right.shape[1], dtype=torch.promote_types(left.dtype, torch.float32))
    torch.mm(left.to(product.dtype), right.to(product.dtype), out=product)
    return product.to(dtype or left.dtype)


def _addmm(bias, left, right, dtype, **factors):
    return torch.addmm(bias.float(), left.float(), right.float(), **factors).to(dtype)


def _with_out(kernel):
    return lambda *args, out, **kwargs: out.copy_(kernel(*args, **kwargs))


OWN_KERNELS = {
    "_flash_attention_forward": _attention,
    "_flash_attention_backward": _attention_backward,
    "_fused_rms_norm": _rms_norm,
    "_fused_rms_norm_backward": _rms_norm_backward,
    "mm": _mm,
    "mm.dtype": _mm,
    "mm.dtype_out": _with_out(_mm),
    "addmm.dtype": _addmm,
    "addmm.dtype_out": _with_out(_addmm),
}


def install() -> None:
    """Replace every CUDA kernel that would launch."""
    warnings.filterwarnings("ignore", "Can't initialize NVML")
    native = ctypes.CDLL(os.environ["FAKE_GPU_KERNELS"])
    for qualified_name in {*torch._C._dispatch_get_registrations_for_dispatch_key("CUDA"), "aten::copy_"}:
        namespace, _, name = qualified_name.partition("::")
        is_kept = name.partition(".")[0] in KEPT_KERNELS.split()
        if namespace == "aten" and not is_kept and name not in OWN_KERNELS:
            native.fake_gpu_replace_kernel(name.encode())
    for name, kernel in OWN_KERNELS.items():
        _library.impl(name, kernel, allow_override=True)
    torch.cuda._sleep = lambda cycles: None
    # Only the attention that consists of plain operations remains.
    torch.backends.cuda.enable_flash_sdp(False)
    torch.backends.cuda.enable_mem_efficient_sdp(False)
    torch.backends.cuda.enable_cudnn_sdp(False)
