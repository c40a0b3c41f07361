// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

// Package house holds the architecture tests: the rules for the whole repository. They check the allowed
// imports, released names, package comments, licence headers, dependencies and the manual.
//
// No package imports it, and it imports nothing of distorch. Its tests read the source tree.
package house
