// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package statecodec

// positiveLevels holds, by bits, the positive Lloyd-Max levels of a standard normal distribution,
// multiplied by 512 and rounded. The negative levels mirror them.
var positiveLevels = [maxBits + 1][]float32{
	2: {232, 773},
	3: {125, 387, 688, 1102},
	4: {66, 199, 336, 482, 643, 828, 1059, 1399},
	5: {34, 101, 170, 239, 310, 383, 458, 537, 620, 710, 807, 915, 1039, 1187, 1378, 1669},
	6: {17, 51, 86, 120, 155, 190, 225, 260, 296, 333, 370, 407, 446, 485, 525, 567, 609, 653, 699, 747, 797, 849, 905, 965, 1029, 1099, 1177, 1265, 1368, 1494, 1659, 1917},
}

const maxBits = 6

// Table holds the levels or the thresholds of a quantiser.
type Table = [1 << maxBits]float32

// buildTables returns the levels in ascending order, and the thresholds as a binary search tree. The
// root is entry 1, and the children of entry i are 2i and 2i+1.
func buildTables(bits int) (levels, thresholds Table) {
	half := 1 << (bits - 1)
	for i, level := range positiveLevels[bits] {
		levels[half+i], levels[half-1-i] = level, -level
	}
	for depth := range bits {
		for i := range 1 << depth {
			above := (2*i + 1) * (half >> depth)
			thresholds[1<<depth+i] = levels[above-1] + levels[above]
		}
	}
	return levels, thresholds
}
