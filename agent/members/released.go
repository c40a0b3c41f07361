// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package members

import "strings"

// releasedFreed is the error of a follower that was unloaded on purpose, in releases up to
// 0.2.0-beta.2. They send no cause. Never change it.
const releasedFreed = "the member is being freed, for the deployment was placed again or undeployed"

func isReleasedFreed(err error) bool { return strings.Contains(err.Error(), releasedFreed) }
