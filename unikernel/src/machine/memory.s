# memcpy and the other routines that the compiler expects. They are in assembly so that the compiler
# cannot turn one of their loops into a call of itself. They use SSE2, 16 bytes at a time, which is
# faster than string instructions under emulation and close to them on hardware. memset, which
# clears most of memory at startup, writes 64 bytes at a time.

    .section .text.memory, "ax", @progbits
    .code64

    .global memcpy
memcpy:
    movq %rdi, %rax
    cmpq $16, %rdx
    jb 3f
    movups -16(%rsi,%rdx), %xmm1    # the last sixteen, written at the end
    leaq -16(%rdi,%rdx), %r8
    decq %rdx
    shrq $4, %rdx                   # all but the last one to sixteen
    jz 2f
1:  movups (%rsi), %xmm0
    movups %xmm0, (%rdi)
    addq $16, %rsi
    addq $16, %rdi
    decq %rdx
    jnz 1b
2:  movups %xmm1, (%r8)
    ret
3:  cmpq $8, %rdx
    jb 4f
    movq (%rsi), %rcx
    movq -8(%rsi,%rdx), %r8
    movq %rcx, (%rdi)
    movq %r8, -8(%rdi,%rdx)
    ret
4:  testq %rdx, %rdx
    jz 5f
    movzbl (%rsi), %ecx
    movb %cl, (%rdi)
    incq %rsi
    incq %rdi
    decq %rdx
    jmp 4b
5:  ret

    .global memmove
memmove:
    movq %rdi, %rcx
    subq %rsi, %rcx
    cmpq %rdx, %rcx                 # unsigned: the destination does not start inside the source
    jae 7f
    movq %rdi, %rax                 # backwards
1:  cmpq $16, %rdx
    jb 2f
    subq $16, %rdx
    movups (%rsi,%rdx), %xmm0
    movups %xmm0, (%rdi,%rdx)
    jmp 1b
2:  testq %rdx, %rdx
    jz 3f
    decq %rdx
    movzbl (%rsi,%rdx), %ecx
    movb %cl, (%rdi,%rdx)
    jmp 2b
3:  ret
7:  movq %rdi, %rax                 # forwards: each load comes before the stores that follow it
8:  cmpq $16, %rdx
    jb 9f
    movups (%rsi), %xmm0
    movups %xmm0, (%rdi)
    addq $16, %rsi
    addq $16, %rdi
    subq $16, %rdx
    jmp 8b
9:  testq %rdx, %rdx
    jz 3b
    movzbl (%rsi), %ecx
    movb %cl, (%rdi)
    incq %rsi
    incq %rdi
    decq %rdx
    jmp 9b

    .global memset
memset:
    movq %rdi, %rax
    movzbl %sil, %esi
    movabsq $0x0101010101010101, %rcx
    imulq %rcx, %rsi
    cmpq $16, %rdx
    jb 3f
    movq %rsi, %xmm0
    punpcklqdq %xmm0, %xmm0
    movups %xmm0, -16(%rdi,%rdx)
    movq %rdx, %rcx
    shrq $6, %rcx                   # by 64 bytes
    jz 2f
1:  movups %xmm0, (%rdi)
    movups %xmm0, 16(%rdi)
    movups %xmm0, 32(%rdi)
    movups %xmm0, 48(%rdi)
    addq $64, %rdi
    decq %rcx
    jnz 1b
2:  shrl $4, %edx                   # by 16 what is left
    andl $3, %edx
    jz 5f
6:  movups %xmm0, (%rdi)
    addq $16, %rdi
    decl %edx
    jnz 6b
5:  ret
3:  testq %rdx, %rdx
    jz 5b
4:  movb %sil, (%rdi)
    incq %rdi
    decq %rdx
    jnz 4b
    ret

    .global memcmp
    .global bcmp
memcmp:
bcmp:
1:  cmpq $8, %rdx
    jb 2f
    movq (%rdi), %rax
    movq (%rsi), %rcx
    cmpq %rcx, %rax
    jne 4f
    addq $8, %rdi
    addq $8, %rsi
    subq $8, %rdx
    jmp 1b
2:  testq %rdx, %rdx
    jz 3f
    movzbl (%rdi), %eax
    movzbl (%rsi), %ecx
    subl %ecx, %eax
    jnz 5f
    incq %rdi
    incq %rsi
    decq %rdx
    jmp 2b
3:  xorl %eax, %eax
5:  ret
4:  bswapq %rax
    bswapq %rcx
    cmpq %rcx, %rax
    sbbl %eax, %eax
    orl $1, %eax
    ret

    .global strlen
strlen:
    xorl %eax, %eax
1:  cmpb $0, (%rdi,%rax)
    je 2f
    incq %rax
    jmp 1b
2:  ret
