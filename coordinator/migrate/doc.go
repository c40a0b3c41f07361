// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

// Package migrate converts the data of earlier releases to the current storage version. The commands and the
// coordinator import it.
//
// Three places record a version, and each has a step to version 2. Every earlier release can read the results.
//
//   - [State] adds the graph's digest and the time of one forward to the plans of 0.1.0 in etcd.
//   - [Directory] adds the failed node and device to the events of 0.2.0-beta.2 in the data directory.
//   - [Queue] gives delivered outputs their own records, adds the digests of batches, and erases a secret from
//     the settings. It runs when a dispatcher's term begins, because a bucket may be unreachable at the start.
//
// Some old forms cannot be converted by those steps, so their owners call [ModelRecords], [CompleteModels],
// [CoordinatorRecord], [ConnectionLine] and [SetupState].
package migrate
