// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

// Package assemble is the wiring of a process: it builds an agent, or a coordinator with its embedded
// etcd, from the configuration.
//
// The commands and whole-cluster tests import it. It only connects the parts and orders their start
// and stop. A loop or a watch belongs in the package of its subsystem.
package assemble
