// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

// Package numeric provides deterministic arithmetic that is bit-identical on every CPU: a float32 fused
// multiply-add in pure Go, and the float64 functions that constants and samplers need.
//
// The standard library's Exp, Log, Sin, Cos and Pow differ in the last bit between architectures, because some
// are assembly and the compiler may fuse expressions in the others. Here every product that feeds a sum is
// either wrapped in an explicit conversion or computed by math.FMA, which is correctly rounded everywhere. Only
// NaN payloads may differ.
//
// The model packages, the sampler and the native engine import it. It imports only math and math/bits. All
// functions are pure.
package numeric
