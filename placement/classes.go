// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package placement

import (
	"fmt"
	"strings"
)

// IsParallelClass reports whether a numerics class differs from that of one device because several devices divide the
// work.
func IsParallelClass(class string) bool {
	return IsSeqParallelClass(class) || IsTensorParallelClass(class) || IsInt8KVClass(class) || IsShardClass(class)
}

// shardSuffix marks the class of a sharded group whose engine does not guarantee batch invariance.
const shardSuffix = "/shards"

// ShardClass returns the numerics class of a sharded group, given its [SeqParallelClass]. A shard may lack the memory to test
// a product for all tokens, for which a GPU may choose another kernel. Only the native engine therefore keeps the class
// of one device.
func ShardClass(shared string, members int) string {
	if shared == "" || IsSeqParallelClass(shared) || strings.HasPrefix(shared, exact) {
		return shared
	}
	return fmt.Sprintf("%s%s%d", shared, shardSuffix, members)
}

// IsShardClass reports whether [ShardClass] has changed a class. The output may then depend on the members' shares.
func IsShardClass(class string) bool { return strings.Contains(class, shardSuffix) }

// Numerics describes how the plan's output depends on the placement. With one unshared class it returns a text
// such as "equals one device (native/1/bf16)". Otherwise it returns one such as "stable for this plan (2 classes:
// A blocks 0-20, B 21-56)". It returns "" if a class is unknown.
func (p *Plan) Numerics() string {
	type span struct {
		class     string
		pipeline  int
		from, to  int
		pipelines int // number of consecutive pipelines with this span
	}
	var spans []span
	var classes []string
	seen := make(map[string]bool)
	for _, s := range p.Stages {
		if s.Class == "" {
			return ""
		}
		if !seen[s.Class] {
			seen[s.Class] = true
			classes = append(classes, s.Class)
		}
		last := len(spans) - 1
		if last >= 0 && spans[last].class == s.Class && spans[last].pipeline == s.Pipeline && spans[last].to+1 == s.First {
			spans[last].to = s.First + s.Blocks - 1
			continue
		}
		spans = append(spans, span{s.Class, s.Pipeline, s.First, s.First + s.Blocks - 1, 1})
	}
	// Merge consecutive pipelines that have the same class for the same blocks.
	joined := spans[:0]
	for _, s := range spans {
		if n := len(joined); n > 0 && joined[n-1].pipeline+joined[n-1].pipelines == s.pipeline &&
			joined[n-1].class == s.class && joined[n-1].from == s.from && joined[n-1].to == s.to {
			joined[n-1].pipelines++
			continue
		}
		joined = append(joined, s)
	}
	spans = joined
	switch len(classes) {
	case 0:
		return ""
	case 1:
		if IsParallelClass(classes[0]) {
			return "stable for this plan (" + classes[0] + ")"
		}
		return "equals one device (" + classes[0] + ")"
	}
	parts := make([]string, 0, maxNamed+1)
	for i, s := range spans {
		if i == maxNamed {
			parts = append(parts, fmt.Sprintf("%d more", len(spans)-i))
			break
		}
		where := ""
		if len(p.Pipelines) > 1 {
			where = " of pipeline " + PipelineName(s.pipeline)
			if s.pipelines > 1 {
				where = fmt.Sprintf(" of pipelines %s to %s", PipelineName(s.pipeline), PipelineName(s.pipeline+s.pipelines-1))
			}
		}
		blocks := fmt.Sprintf("blocks %d-%d", s.from, s.to)
		if s.from == s.to {
			blocks = fmt.Sprintf("block %d", s.from)
		}
		parts = append(parts, fmt.Sprintf("%s %s%s", s.class, blocks, where))
	}
	return fmt.Sprintf("stable for this plan (%d classes: %s)", len(classes), strings.Join(parts, ", "))
}
