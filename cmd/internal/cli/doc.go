// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

// Package cli assembles the command tree, runs a command line and handles signals. Each family of
// commands is a subpackage that receives a cmdutil.Env. Only cmd/distorch and tests import it.
package cli
