// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

// Package planes implements lossless byte-plane compression of weights. The bytes at the same position in each
// word form a plane, and planes with a skewed distribution are entropy coded. In bf16 and f32 that is the
// exponent plane. Signs and mantissas are nearly random and are stored as they are.
//
// Data is coded in independent chunks of [ChunkBytes], so chunks can be decoded in parallel and while others
// are still in transit. Compression helps only on slow links, and [IsWorthCompressing] decides when.
//
// agent/donor, the planner and benchmarks import it. It is the only importer of klauspost/compress. It reads no
// clock and never allocates by a length from its input.
package planes
