// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package recording

// FeedbackKernels returns the name under which a device learns the correction factor of recorded
// forwards with a set of fused kernels. Hand-written graphs have their own, because they run other code.
func FeedbackKernels(kernels string) string { return kernels + "/recorded" }
