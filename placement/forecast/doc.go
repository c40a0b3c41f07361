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
//
// # Priors
//
//   - seconds per GB of a link with a known name (pcie4x16, PCIe 3.0 x8, nvlink, usb4, thunderbolt4, oculink):
//     Log-normal around the time of a plain copy at the catalogue's rate, divided by 0.8. Programs that wait for
//     each copy reach this fraction. The standard deviation is 30 %, or 60 % for NVLink, which differs by GPU.
//   - seconds per GB of any other link: non-negative
//   - error of a row: The same fraction of the time for all rows of a table: 1.5 %, log-normal from 0.1 % to 10 %.
//     The rows at offload 0 measure one device, so three or more different values estimate it.
//   - the row at offload 0: In one table of ten, up to about 15 % slower in addition, as on a nearly full GPU
package forecast
