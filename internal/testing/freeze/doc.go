// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

// Package freeze suspends a process for a test on Linux.
//
// Only tests import it.
package freeze
