;; The inner loops of `matmul` in exact/reference.py. scripts/vendor.js assembles this file, and matmul.js calls it.
;;
;; A quantized matrix is a sequence of panels of four rows. For each block of the inner dimension, a panel holds the
;; four rows' scales (float32), and then one vector for every two columns with two int16 of each row.
;; Addresses are in bytes. `depth` is the length of a row, which is padded with zeros to a multiple of four.
(module
  (import "constants" "BLOCK" (global $BLOCK i32))
  (import "constants" "LEVELS" (global $LEVELS f32))
  (import "constants" "MIN_PEAK" (global $MIN_PEAK f32))
  (memory (export "memory") 1 32768)

  ;; Return how many of the `remaining` columns belong to the next block.
  (func $block_length (param $remaining i32) (result i32)
    (select (local.get $remaining) (global.get $BLOCK) (i32.lt_u (local.get $remaining) (global.get $BLOCK))))

  ;; Return the largest magnitude among the floats from `from` to `end`, or NaN unless all are finite.
  (func $peak (param $from i32) (param $end i32) (result f32)
    (local $peaks v128) (local $bits i32)
    ;; Magnitudes are ordered like their bits, in which infinity and NaN come last.
    (loop $vectors
      (local.set $peaks (i32x4.max_u (local.get $peaks) (f32x4.abs (v128.load (local.get $from)))))
      (local.set $from (i32.add (local.get $from) (i32.const 16)))
      (br_if $vectors (i32.lt_u (local.get $from) (local.get $end))))
    (local.set $peaks (i32x4.max_u (local.get $peaks)
      (i8x16.shuffle 8 9 10 11 12 13 14 15 0 1 2 3 4 5 6 7 (local.get $peaks) (local.get $peaks))))
    (local.set $peaks (i32x4.max_u (local.get $peaks)
      (i8x16.shuffle 4 5 6 7 0 1 2 3 12 13 14 15 8 9 10 11 (local.get $peaks) (local.get $peaks))))
    (local.set $bits (i32x4.extract_lane 0 (local.get $peaks)))
    (select (f32.reinterpret_i32 (local.get $bits)) (f32.const nan) (i32.lt_u (local.get $bits) (i32.const 0x7f800000))))

  ;; Quantize the floats at `from` into a row of a panel. `to` is the panel's address plus 4 times the row's number.
  (func (export "quantize") (param $from i32) (param $depth i32) (param $to i32)
    (local $length i32) (local $end i32) (local $peak f32) (local $gain v128) (local $integers v128)
    (loop $blocks
      (local.set $length (call $block_length (local.get $depth)))
      (local.set $end (i32.add (local.get $from) (i32.mul (local.get $length) (i32.const 4))))
      ;; With a scale of NaN, the block's integers do not matter.
      (local.set $peak (f32.max (call $peak (local.get $from) (local.get $end)) (global.get $MIN_PEAK)))
      (f32.store (local.get $to) (f32.div (local.get $peak) (global.get $LEVELS)))
      (local.set $to (i32.add (local.get $to) (i32.const 16)))
      (local.set $gain (f32x4.splat (f32.div (global.get $LEVELS) (local.get $peak))))
      (loop $vectors
        ;; Adding 1.5 * 2^23 rounds to the nearest even integer, and leaves it in the low 16 bits.
        (local.set $integers (f32x4.add
          (f32x4.mul (v128.load (local.get $from)) (local.get $gain))
          (f32x4.splat (f32.const 0x1.8p23))))
        (local.set $integers
          (i8x16.shuffle 0 1 4 5 8 9 12 13 0 1 4 5 8 9 12 13 (local.get $integers) (local.get $integers)))
        (v128.store32_lane 0 (local.get $to) (local.get $integers))
        (v128.store32_lane offset=16 1 (local.get $to) (local.get $integers))
        (local.set $to (i32.add (local.get $to) (i32.const 32)))
        (local.set $from (i32.add (local.get $from) (i32.const 16)))
        (br_if $vectors (i32.lt_u (local.get $from) (local.get $end))))
      (local.set $depth (i32.sub (local.get $depth) (local.get $length)))
      (br_if $blocks (local.get $depth))))

  ;; Return total + dots * left * right, for one row's scale `left` and four columns' scales `right`.
  (func $add_block (param $total v128) (param $dots v128) (param $left v128) (param $right v128) (result v128)
    (f32x4.add (local.get $total)
      (f32x4.mul (f32x4.mul (f32x4.convert_i32x4_s (local.get $dots)) (local.get $left)) (local.get $right))))

  ;; Store the 4 x 4 dot products of two panels at `to`, in rows that are `stride` bytes apart.
  (func $tile (param $left i32) (param $right i32) (param $depth i32) (param $to i32) (param $stride i32)
    (local $length i32) (local $end i32) (local $left_scales i32) (local $right_scales v128) (local $columns v128)
    (local $dots0 v128) (local $dots1 v128) (local $dots2 v128) (local $dots3 v128)
    (local $total0 v128) (local $total1 v128) (local $total2 v128) (local $total3 v128)
    (loop $blocks
      (local.set $length (call $block_length (local.get $depth)))
      (local.set $left_scales (local.get $left))
      (local.set $right_scales (v128.load (local.get $right)))
      (local.set $left (i32.add (local.get $left) (i32.const 16)))
      (local.set $right (i32.add (local.get $right) (i32.const 16)))
      (local.set $end (i32.add (local.get $left) (i32.mul (local.get $length) (i32.const 8))))
      (local.set $dots0 (v128.const i32x4 0 0 0 0))
      (local.set $dots1 (v128.const i32x4 0 0 0 0))
      (local.set $dots2 (v128.const i32x4 0 0 0 0))
      (local.set $dots3 (v128.const i32x4 0 0 0 0))
      ;; BLOCK * LEVELS^2 is below 2^31, so these sums are exact.
      (loop $pairs
        (local.set $columns (v128.load (local.get $right)))
        (local.set $dots0 (i32x4.add (local.get $dots0)
          (i32x4.dot_i16x8_s (v128.load32_splat offset=0 (local.get $left)) (local.get $columns))))
        (local.set $dots1 (i32x4.add (local.get $dots1)
          (i32x4.dot_i16x8_s (v128.load32_splat offset=4 (local.get $left)) (local.get $columns))))
        (local.set $dots2 (i32x4.add (local.get $dots2)
          (i32x4.dot_i16x8_s (v128.load32_splat offset=8 (local.get $left)) (local.get $columns))))
        (local.set $dots3 (i32x4.add (local.get $dots3)
          (i32x4.dot_i16x8_s (v128.load32_splat offset=12 (local.get $left)) (local.get $columns))))
        (local.set $left (i32.add (local.get $left) (i32.const 16)))
        (local.set $right (i32.add (local.get $right) (i32.const 16)))
        (br_if $pairs (i32.lt_u (local.get $left) (local.get $end))))
      (local.set $total0 (call $add_block (local.get $total0) (local.get $dots0)
        (v128.load32_splat offset=0 (local.get $left_scales)) (local.get $right_scales)))
      (local.set $total1 (call $add_block (local.get $total1) (local.get $dots1)
        (v128.load32_splat offset=4 (local.get $left_scales)) (local.get $right_scales)))
      (local.set $total2 (call $add_block (local.get $total2) (local.get $dots2)
        (v128.load32_splat offset=8 (local.get $left_scales)) (local.get $right_scales)))
      (local.set $total3 (call $add_block (local.get $total3) (local.get $dots3)
        (v128.load32_splat offset=12 (local.get $left_scales)) (local.get $right_scales)))
      (local.set $depth (i32.sub (local.get $depth) (local.get $length)))
      (br_if $blocks (local.get $depth)))
    (v128.store (local.get $to) (local.get $total0))
    (v128.store (i32.add (local.get $to) (local.get $stride)) (local.get $total1))
    (v128.store (i32.add (local.get $to) (i32.mul (local.get $stride) (i32.const 2))) (local.get $total2))
    (v128.store (i32.add (local.get $to) (i32.mul (local.get $stride) (i32.const 3))) (local.get $total3)))

  ;; Multiply `rows` panels at `left` with `columns` panels at `right`, into a row-major matrix of floats at `to`.
  (func (export "multiply")
    (param $left i32) (param $rows i32) (param $right i32) (param $columns i32)
    (param $depth i32) (param $panel_bytes i32) (param $to i32)
    (local $row i32) (local $stride i32)
    (local.set $stride (i32.mul (local.get $columns) (i32.const 16)))
    (loop $each_column
      (local.set $row (i32.const 0))
      (loop $each_row
        (call $tile
          (i32.add (local.get $left) (i32.mul (local.get $row) (local.get $panel_bytes)))
          (local.get $right)
          (local.get $depth)
          (i32.add (local.get $to) (i32.mul (local.get $row) (i32.mul (local.get $stride) (i32.const 4))))
          (local.get $stride))
        (local.set $row (i32.add (local.get $row) (i32.const 1)))
        (br_if $each_row (i32.lt_u (local.get $row) (local.get $rows))))
      (local.set $right (i32.add (local.get $right) (local.get $panel_bytes)))
      (local.set $to (i32.add (local.get $to) (i32.const 16)))
      (local.set $columns (i32.sub (local.get $columns) (i32.const 1)))
      (br_if $each_column (local.get $columns)))))
