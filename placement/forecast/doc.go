// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

// Package forecast validates the cost model of weight offloading against measurements.
//
// A [Table] has seconds per iteration against offloaded gigabytes, with one [Column] for each kind of link.
// [Validate] fits each column to its two smallest offloads, predicts the other rows and reports the error. It
// also reports the results of simpler rules, and of overlapping transfers with computing.
//
// # Model
//
// A program without prefetching copies each offloaded weight when it reaches its layer, once per forward, and
// waits for the copy. A step therefore takes
//
//	t = c + offload * forwards / rate
//
// where c is the step time in seconds with all weights resident, offload is in GB, and rate is the effective
// link rate in GB/s. Any two rows give both c and forwards/rate ([Line]). The two smallest offloads are the
// cheapest to measure, but they lie close together, so their errors are amplified. An [Estimate] therefore
// combines them with prior knowledge of the link rate and the measurement error. With prefetching, which
// distorch uses, the same step takes max(c, offload*forwards/rate).
//
// The command line imports it. It is pure: it must not import os, net, context, sync, a logger or a clock.
package forecast
