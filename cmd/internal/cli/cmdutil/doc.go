// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

// Package cmdutil holds the parts that all commands share: the environment with its streams and
// configuration, the coordinator client, exit codes, common flags and --watch. It must not import
// a command package.
package cmdutil
