//! The response budget, which limits the data in all responses that a process has in flight.

/// The memory that a process needs apart from its responses.
const BASE_MEMORY_BYTES: u64 = 64 << 20;
/// The memory above `BASE_MEMORY_BYTES` is divided by this number to get the response budget.
/// Responses may use a third of that memory, and a response's data is in memory twice while it is
/// encoded.
const MEMORY_PER_DATA_BYTE: u64 = 3 * 2;
/// The smallest response budget. It is large enough for the largest value.
const MIN_BUDGET_BYTES: u64 = 8 << 20;

/// The total bytes of data that responses in flight may contain, in a process with this memory
/// limit. For example, a limit of 256 MiB gives (256 - 64) / 6 = 32 MiB.
pub fn response_budget_bytes(memory_bytes: u64) -> u64 {
    (memory_bytes.saturating_sub(BASE_MEMORY_BYTES) / MEMORY_PER_DATA_BYTE).max(MIN_BUDGET_BYTES)
}
