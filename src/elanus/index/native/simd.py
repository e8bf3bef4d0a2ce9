"""Generates the LLVM IR of `primitives` for an instruction set. Only the compiler subprocess imports this module.

Integer sums are exact, and float sums use the same lanes and order everywhere, so all targets return the same bits.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from functools import partial
from typing import Any, Final, NamedTuple

from llvmlite import ir

from elanus.base.native.targets import Target
from elanus.index.native.structs import BFLOAT16, FLOAT16, FLOAT32, INT8, LINE_BYTES, QUERY_LANES, SIGN_GROUP_BYTES

I8, I16, I32, I64 = (ir.IntType(bits) for bits in (8, 16, 32, 64))
F16: Final = ir.HalfType()
F32: Final = ir.FloatType()
F64: Final = ir.DoubleType()
VOID: Final = ir.VoidType()
POOL_LANES: Final = 8
"""The number of int64 entries of a candidate list that `insert_key` moves at a time."""
FLOAT_LANES: Final = (32, 8, 1)
"""The SIMD widths of the loops that compute a float distance: 32 dimensions at a time, then 8, then 1 for the rest."""
_PAIR_PRODUCTS: Final = {32: "llvm.x86.avx512.pmaddw.d.512", 16: "llvm.x86.avx2.pmadd.wd", 8: "llvm.x86.sse2.pmadd.wd"}
_BYTE_PRODUCTS: Final = {64: "llvm.x86.avx512.pmaddubs.w.512", 32: "llvm.x86.avx2.pmadd.ub.sw"}
_SDOT: Final = "llvm.aarch64.neon.sdot.v4i32.v16i8"
_WORD_LANES: Final = {"avx512-vnni": 32, "avx512": 32, "avx2": 16, "portable": 8}
"""The number of int16 lanes in a register, for each x86 target."""


class _Stage(NamedTuple):
    """One loop of a vectorized sum, which takes `width` dimensions per iteration.

    `total` is the LLVM type of the accumulator. `step` takes the accumulator and the first dimension, emits one
    iteration, and returns the new accumulator.
    """

    width: int
    total: Any
    step: Callable[[Any, Any], Any]


class _Function(ir.IRBuilder):
    """An LLVM function under construction, with helpers that emit vector instructions."""

    def __init__(self, module: Any, name: str, result: Any, *parameters: Any) -> None:
        function = ir.Function(module, ir.FunctionType(result, parameters), name)
        super().__init__(function.append_basic_block())
        self.args = function.args
        function.attributes.add("noinline" if name == "float_score" else "alwaysinline")

    def at(self, address: Any, kind: Any, offset: Any = None) -> Any:
        """Return a pointer to `kind` at `address` plus `offset` bytes."""
        return self.inttoptr(address if offset is None else self.add(address, offset), kind.as_pointer())

    def vector(self, address: Any, kind: Any, first: Any, count: int) -> Any:
        """Load `count` values from index `first` of an unaligned array."""
        size = {F16: 2, F32: 4}.get(kind) or kind.width // 8
        return self.load(self.at(address, ir.VectorType(kind, count), self.mul(first, I64(size))), align=1)

    def intrinsic(self, name: str, result: Any, *values: Any) -> Any:
        """Call an LLVM intrinsic."""
        kind = ir.FunctionType(result, [value.type for value in values])
        return self.call(self.module.globals.get(name) or ir.Function(self.module, kind, name), values)

    def prefetch(self, address: Any) -> None:
        """Start loading a cache line for reading."""
        self.intrinsic("llvm.prefetch.p0i8", VOID, self.at(address, I8), I32(0), I32(3), I32(1))

    def lanes(self, first: Any, second: Any, numbers: Sequence[int]) -> Any:
        """Return the lanes with the given `numbers` from the concatenation of two vectors."""
        return self.shuffle_vector(first, second, ir.VectorType(I32, len(numbers))(list(numbers)))

    def splat(self, value: Any, count: int) -> Any:
        """Return a vector of `count` copies of a value."""
        single = self.insert_element(ir.VectorType(value.type, 1)(None), value, I32(0))
        return self.lanes(single, single, [0] * count)

    def summed(self, dimension: Any, stages: Sequence[_Stage]) -> Any:
        """Emit one loop per stage over `dimension` values, and return the sum of all stages.

        Each stage runs while its width fits into the remaining dimensions. The last stage's width must divide the
        dimension.
        """
        kind = stages[0].total.element
        add = self.fadd if kind == F32 else self.add
        first = I64(0)
        result = kind(0)
        done = self.append_basic_block()
        results = []
        for stage in stages:
            before, loop, end, after = self.block, *(self.append_basic_block() for _ in range(3))
            last = self.sub(dimension, I64(stage.width))
            self.cbranch(self.icmp_signed("<=", first, last), loop, after)
            self.position_at_end(loop)
            at = self.phi(I64)
            total = self.phi(stage.total)
            following = self.add(at, I64(stage.width))
            added = stage.step(total, at)
            _join(at, (first, before), (following, loop))
            _join(total, (stage.total(None), before), (added, loop))
            self.cbranch(self.icmp_signed("<=", following, last), loop, end)
            self.position_at_end(end)
            while (half := added.type.count // 2) > 0:
                added = add(self.lanes(added, added, range(half)), self.lanes(added, added, range(half, 2 * half)))
            more = add(result, self.extract_element(added, I32(0)))
            self.branch(after)
            self.position_at_end(after)
            first = _join(self.phi(I64), (first, before), (following, end))
            result = _join(self.phi(kind), (result, before), (more, end))
            results.append((result, after))
            rest = self.append_basic_block()
            self.cbranch(self.icmp_signed("==", first, dimension), done, rest)
            self.position_at_end(rest)
        self.unreachable()
        self.position_at_end(done)
        return _join(self.phi(kind), *results)


def _join(phi: Any, *sources: tuple[Any, Any]) -> Any:
    for value, block in sources:
        phi.add_incoming(value, block)
    return phi


def _all(kind: Any, count: int, value: float) -> Any:
    return ir.VectorType(kind, count)([value] * count)


def define(module: Any, target: Target) -> None:
    """Add the SIMD implementations of the functions in the module `primitives` to an LLVM module."""
    _byte_dot(module, target)
    _two_bit_dot(module, target)
    _byte_square(module, target)
    _copy_codes(module, target)
    _float_score(module, target)
    _insert_key(module)
    _estimate_max_sim(module)
    _scalars(module)


# --- codes ----------------------------------------------------------------------------------------------------------


def _word_stages(code: _Function, target: Target, factors: Callable[[Any, int], tuple[Any, Any]]) -> list[_Stage]:
    """Return loops that sum the elementwise products of the two int16 vectors that `factors(first, count)` loads.

    They use int16 because, without VNNI, x86's product of unsigned and signed bytes saturates.
    """

    def paired(count: int, total: Any, first: Any) -> Any:
        sums = ir.VectorType(I32, count // 2)
        low_sums, high_sums = (
            code.intrinsic(_PAIR_PRODUCTS[count], sums, *factors(code.add(first, I64(skip)), count))
            for skip in (0, count)
        )
        return code.add(total, code.add(low_sums, high_sums))

    def plain(count: int, total: Any, first: Any) -> Any:
        return code.add(total, code.mul(*(code.sext(factor, total.type) for factor in factors(first, count))))

    lanes = _WORD_LANES.get(target.name)
    widths = sorted({lanes, 8}, reverse=True) if lanes else []
    stages = [_Stage(2 * count, ir.VectorType(I32, count // 2), partial(paired, count)) for count in widths]
    return stages + [
        _Stage(count, ir.VectorType(I32, count), partial(plain, count)) for count in (16, 1)[bool(lanes) :]
    ]


def _vnni(code: _Function, total: Any, unsigned: Any, signed: Any) -> Any:
    """Emit the VNNI instruction that adds the products of `unsigned` and `signed` bytes to `total`.

    The intrinsic has its older signature here, which LLVM 22 upgrades when it parses it.
    """
    factors = (code.bitcast(factor, total.type) for factor in (unsigned, signed))
    return code.intrinsic("llvm.x86.avx512.vpdpbusd.512", total.type, total, *factors)


def _sdot_stage(code: _Function, factors: Callable[[Any], tuple[Any, Any]]) -> _Stage:
    """Return a loop that sums the products of the two vectors of 16 int8 that `factors(first)` loads.

    It uses Arm's SDOT instruction, with two accumulators.
    """

    def step(total: Any, first: Any) -> Any:
        low_sums, high_sums = (
            code.intrinsic(
                _SDOT,
                ir.VectorType(I32, 4),
                code.lanes(total, total, range(4 * half, 4 * half + 4)),
                *factors(code.add(first, I64(16 * half))),
            )
            for half in range(2)
        )
        return code.lanes(low_sums, high_sums, range(8))

    return _Stage(32, ir.VectorType(I32, 8), step)


def _signed(code: _Function, row: Any, first: Any, count: int) -> Any:
    return code.xor(code.vector(row, I8, first, count), _all(I8, count, -128))


def _byte_dot(module: Any, target: Target) -> None:
    """Generate the LLVM code of `primitives.byte_dot`, the inner product of two 8-bit quantized vectors.

    On x86 it multiplies the row's unsigned bytes, and then corrects for their offset of 128. On Arm it multiplies
    signed bytes.
    """
    code = _Function(module, "byte_dot", I64, *[I64] * 6)
    row, narrow, wide, dimension, bias, ahead = code.args
    is_unsigned = target.name in _WORD_LANES

    def words(first: Any, count: int) -> tuple[Any, Any]:
        kind = ir.VectorType(I16, count)
        query = code.vector(wide, I16, first, count)
        if is_unsigned:
            return code.zext(code.vector(row, I8, first, count), kind), query
        return code.sext(_signed(code, row, first, count), kind), query

    def vnni(total: Any, first: Any) -> Any:
        return _vnni(code, total, code.vector(row, I8, first, 64), code.vector(narrow, I8, first, 64))

    stages = _word_stages(code, target, words)
    if target.name == "avx512-vnni":
        stages[0] = _Stage(64, ir.VectorType(I32, 16), vnni)
    elif target.name == "neon-dot":
        stages.insert(0, _sdot_stage(code, lambda at: (_signed(code, row, at, 16), code.vector(narrow, I8, at, 16))))
    main = stages[0]

    def line(total: Any, first: Any) -> Any:
        code.prefetch(code.add(ahead, first))
        for skip in range(0, LINE_BYTES, main.width):
            total = main.step(total, code.add(first, I64(skip)))
        return total

    code.prefetch(code.add(ahead, code.and_(code.sub(dimension, I64(1)), I64(-LINE_BYTES))))
    code.prefetch(code.add(ahead, code.sub(dimension, I64(1))))
    rest = stages[1:] if main.width == LINE_BYTES else stages
    total = code.sext(code.summed(dimension, [_Stage(LINE_BYTES, main.total, line), *rest]), I64)
    code.ret(code.sub(total, bias) if is_unsigned else total)


def _two_bit_dot(module: Any, target: Target) -> None:
    """Generate the LLVM code of `primitives.two_bit_dot`, the inner product of a two-bit row and an 8-bit query.

    The four products that come from one byte of the row are summed as int16, since they are too small to overflow it.
    """
    code = _Function(module, "two_bit_dot", I64, *[I64] * 4)
    row, narrow, wide, code_bytes = code.args

    def unpack(first: Any, count: int) -> Iterator[tuple[Any, Any]]:
        """Yield the four vectors of codes in `count` bytes from `first` on, each with its first dimension."""
        packed = code.vector(row, I8, first, count)
        for quarter in range(4):
            codes = code.and_(code.lshr(packed, _all(I8, count, 2 * quarter)), _all(I8, count, 3))
            yield codes, code.add(first, code.mul(code_bytes, I64(quarter)))

    def by_words(total: Any, first: Any) -> Any:
        sums = ir.VectorType(I16, 16)(None)
        for codes, at in unpack(first, 16):
            sums = code.add(sums, code.mul(code.zext(codes, sums.type), code.vector(wide, I16, at, 16)))
        return code.add(total, code.sext(sums, total.type))

    def by_bytes(count: int, total: Any, first: Any) -> Any:
        sums = ir.VectorType(I16, count // 2)(None)
        for codes, at in unpack(first, count):
            query = code.vector(narrow, I8, at, count)
            sums = code.add(sums, code.intrinsic(_BYTE_PRODUCTS[count], sums.type, codes, query))
        return code.add(total, code.intrinsic(_PAIR_PRODUCTS[count // 2], total.type, sums, _all(I16, count // 2, 1)))

    def by_sdot(total: Any, first: Any) -> Any:
        for codes, at in unpack(first, 16):
            total = code.intrinsic(_SDOT, total.type, total, codes, code.vector(narrow, I8, at, 16))
        return total

    widths = [count for count in _BYTE_PRODUCTS if count <= 2 * _WORD_LANES.get(target.name, 0)]
    stages = [_Stage(count, ir.VectorType(I32, count // 4), partial(by_bytes, count)) for count in widths]
    if target.name == "neon-dot":
        stages.append(_Stage(16, ir.VectorType(I32, 4), by_sdot))
    else:
        stages.append(_Stage(16, ir.VectorType(I32, 16), by_words))
    code.ret(code.sext(code.summed(code_bytes, stages), I64))


def _byte_square(module: Any, target: Target) -> None:
    code = _Function(module, "byte_square", I64, I64, I64)
    row, dimension = code.args

    def words(first: Any, count: int) -> tuple[Any, Any]:
        signed = code.sub(
            code.zext(code.vector(row, I8, first, count), ir.VectorType(I16, count)), _all(I16, count, 128)
        )
        return signed, signed

    def vnni(total: Any, first: Any) -> Any:  # s² = (s + 128) s - 128 s
        signed = _signed(code, row, first, 64)
        zero = total.type(None)
        biased = _vnni(code, zero, code.vector(row, I8, first, 64), signed)
        return code.add(total, code.sub(biased, _vnni(code, zero, _all(I8, 64, -128), signed)))

    stages = _word_stages(code, target, words)
    if target.name == "avx512-vnni":
        stages[0] = _Stage(64, ir.VectorType(I32, 16), vnni)
    elif target.name == "neon-dot":
        stages.insert(0, _sdot_stage(code, lambda at: (_signed(code, row, at, 16), _signed(code, row, at, 16))))
    code.ret(code.sext(code.summed(dimension, stages), I64))


def _copy_codes(module: Any, target: Target) -> None:
    code = _Function(module, "copy_codes", I64, I64, I64, I64, I64)
    row, narrow, wide, dimension = code.args

    def words(first: Any, count: int) -> tuple[Any, Any]:
        signed = _signed(code, row, first, count)
        widened = code.sext(signed, ir.VectorType(I16, count))
        code.store(signed, code.at(narrow, signed.type, first), align=1)
        code.store(widened, code.at(wide, widened.type, code.mul(first, I64(2))), align=2)
        return widened, _all(I16, count, 1)

    code.ret(code.sext(code.summed(dimension, _word_stages(code, target, words)), I64))


# --- floats ---------------------------------------------------------------------------------------------------------


def _floats(code: _Function, target: Target, encoding: int, first: Any, count: int) -> Any:
    """Emit code that loads `count` values of a row, from index `first` on, and converts them to float32.

    The row's address is the first argument of the function `code`.
    """
    row = code.args[0]
    floats = ir.VectorType(F32, count)
    words = ir.VectorType(I32, count)
    if encoding == FLOAT32:
        return code.vector(row, F32, first, count)
    if encoding == INT8:
        return code.sitofp(code.vector(row, I8, first, count), floats)
    if encoding == FLOAT16 and target.name != "portable":
        return code.fpext(code.vector(row, F16, first, count), floats)
    bits = code.sext(code.vector(row, I16, first, count), words)
    if encoding == BFLOAT16:
        return code.bitcast(code.shl(bits, _all(I32, count, 16)), floats)
    # Shifted to the float32 positions, the bits of a float16 give the same number except for the exponent bias.
    moved = code.and_(code.shl(bits, _all(I32, count, 13)), _all(I32, count, -0x70002000))
    return code.fmul(code.bitcast(moved, floats), _all(F32, count, 2.0**112))


def _float_score(module: Any, target: Target) -> None:
    code = _Function(module, "float_score", F64, I64, I64, I64, I64, I64)
    _, source, query, dimension, is_given_distance = code.args

    def step(encoding: int, is_distance: int, total: Any, first: Any) -> Any:
        count = total.type.count
        left = _floats(code, target, encoding, first, count)
        right = code.vector(query, F32, first, count)
        if is_distance:
            left = right = code.fsub(left, right)
        return code.fadd(total, code.fmul(left, right))

    unknown = code.append_basic_block()
    cases = code.switch(code.add(code.mul(source, I64(2)), is_given_distance), unknown)
    for encoding in (FLOAT32, FLOAT16, BFLOAT16, INT8):
        for is_distance in range(2):
            code.position_at_end(code.append_basic_block())
            cases.add_case(2 * encoding + is_distance, code.block)
            stages = [_Stage(n, ir.VectorType(F32, n), partial(step, encoding, is_distance)) for n in FLOAT_LANES]
            code.ret(code.fpext(code.summed(dimension, stages), F64))
    code.position_at_end(unknown)
    code.unreachable()


# --- the rest -------------------------------------------------------------------------------------------------------


def _insert_key(module: Any) -> None:
    """Emit `primitives.insert_key`, which inserts a value into a sorted int64 array.

    Starting at the array's end, each entry is replaced by the median of itself, its predecessor and the new value,
    eight entries at a time.
    """
    code = _Function(module, "insert_key", I64, I64, I64, I64)
    pool, size, key = code.args
    count = POOL_LANES
    kind = ir.VectorType(I64, POOL_LANES)
    keys = code.splat(key, count)
    last = code.and_(size, I64(-count))
    is_used = code.icmp_signed("<", kind(list(range(count))), code.splat(code.sub(size, last), count))
    top = code.select(is_used, code.vector(pool, I64, last, count), _all(I64, count, 2**63 - 1))
    before = code.block
    loop = code.append_basic_block()
    end = code.append_basic_block()
    code.branch(loop)
    code.position_at_end(loop)
    first = code.phi(I64)
    block = code.phi(kind)
    lower = code.sub(first, I64(count))
    below = code.vector(pool, I64, lower, count)
    shifted = code.lanes(below, block, range(count - 1, 2 * count - 1))
    is_less = code.icmp_signed("<", block, keys)
    merged = code.select(code.icmp_signed(">", shifted, keys), shifted, code.select(is_less, block, keys))
    code.store(merged, code.at(pool, kind, code.mul(first, I64(8))), align=8)
    _join(first, (last, before), (lower, loop))
    _join(block, (top, before), (below, loop))
    code.cbranch(code.icmp_signed(">", code.extract_element(below, I32(count - 1)), key), loop, end)
    code.position_at_end(end)
    code.ret(code.add(first, code.zext(code.ctpop(code.bitcast(is_less, ir.IntType(count))), I64)))


def _estimate_max_sim(module: Any) -> None:
    code = _Function(module, "estimate_max_sim", F64, *[I64] * 6)
    table, factors, signs, width, terms, count = code.args
    small, wide, floats = (ir.VectorType(kind, QUERY_LANES) for kind in (I8, I16, F32))
    steps, weights = (code.vector(factors, F32, I64(first), QUERY_LANES) for first in (0, QUERY_LANES))
    before, vectors, groups, vector_end, end = code.block, *(code.append_basic_block() for _ in range(4))
    code.branch(vectors)

    code.position_at_end(vectors)
    number, best = code.phi(I64), code.phi(floats)
    code.branch(groups)

    code.position_at_end(groups)
    first, total = code.phi(I64), code.phi(wide)
    lines = code.at(table, small, code.mul(first, I64(256 * QUERY_LANES)))
    group = code.at(signs, I8, code.add(code.mul(number, width), first))
    group_sum = small(None)
    for byte in range(SIGN_GROUP_BYTES):
        value = code.zext(code.load(code.gep(group, [I64(byte)])), I64)
        group_sum = code.add(group_sum, code.load(code.gep(code.gep(lines, [value]), [I64(256 * byte)]), align=1))
    added, next_first = code.add(total, code.sext(group_sum, wide)), code.add(first, I64(SIGN_GROUP_BYTES))
    _join(first, (I64(0), vectors), (next_first, groups))
    _join(total, (wide(None), vectors), (added, groups))
    code.cbranch(code.icmp_signed("<", next_first, width), groups, vector_end)

    code.position_at_end(vector_end)
    pair = code.at(terms, F32, code.mul(number, I64(8)))
    scale, offset = (code.splat(code.load(code.gep(pair, [I64(at)]), align=1), QUERY_LANES) for at in (0, 1))
    estimates = code.fadd(code.fmul(code.sitofp(added, floats), code.fmul(steps, scale)), code.fmul(weights, offset))
    better = code.select(code.fcmp_ordered(">", estimates, best), estimates, best)
    next_number = code.add(number, I64(1))
    _join(number, (I64(0), before), (next_number, vector_end))
    _join(best, (_all(F32, QUERY_LANES, float("-inf")), before), (better, vector_end))
    code.cbranch(code.icmp_signed("<", next_number, count), vectors, end)

    code.position_at_end(end)
    while (half := better.type.count // 2) > 0:
        better = code.fadd(code.lanes(better, better, range(half)), code.lanes(better, better, range(half, 2 * half)))
    code.ret(code.fpext(code.extract_element(better, I32(0)), F64))


def _scalars(module: Any) -> None:
    code = _Function(module, "float_bits", I64, F64)
    code.ret(code.sext(code.bitcast(code.fptrunc(code.args[0], F32), I32), I64))

    code = _Function(module, "bits_float", F64, I64)
    code.ret(code.fpext(code.bitcast(code.trunc(code.args[0], I32), F32), F64))

    code = _Function(module, "square_root", F64, F64)
    code.ret(code.intrinsic("llvm.sqrt.f64", F64, *code.args))

    code = _Function(module, "load_link", I64, I64)
    code.ret(code.zext(code.load(code.at(code.args[0], I32), align=1), I64))

    code = _Function(module, "prefetch", VOID, I64)
    code.prefetch(code.args[0])
    code.ret_void()

    code = _Function(module, "fetch_add", I64, I64, I64)
    code.ret(code.atomic_rmw("add", code.at(code.args[0], I64), code.args[1], "seq_cst"))

    code = _Function(module, "swap_byte", I64, I64, I64)
    code.ret(
        code.zext(code.atomic_rmw("xchg", code.at(code.args[0], I8), code.trunc(code.args[1], I8), "seq_cst"), I64)
    )
