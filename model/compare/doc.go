// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

// Package compare measures the difference between two tensors or images: maximum error, relative L2 error,
// PSNR, SSIM, the number of differing values, and whether they are bit-identical.
//
// The commands import it. It must not open files: the caller provides the bytes. Values are compared as
// float64, whatever their stored type, and are read in chunks of bounded size.
package compare
